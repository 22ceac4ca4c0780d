//! Finds the disks with a writer ID in libvirt's XML of a domain.

use std::ops::Range;

use nbd_attach::WriterId;
use nbd_client::Address;
use nbd_model::writer::WriterMode;
use nbd_proto::ExportName;
use nbd_service::HostPort;
use roxmltree::{Document, Node};

/// A disk that is the single writer of a volume.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) volume: String,
    pub(super) writer_id: WriterId,
    pub(super) server: Address,
    pub(super) uses_tls: bool,
    /// Where the export name is in the XML, without its quotes.
    pub(super) export: Range<usize>,
}

/// Checks the whole text, and returns the disks in its order.
pub(super) fn disks(xml: &str) -> Result<Vec<Disk>, String> {
    let document = Document::parse(xml).map_err(|error| format!("invalid XML: {error}"))?;
    let domain = document.root_element();
    if !domain.has_tag_name("domain") {
        return Err("the XML does not describe a <domain>".to_owned());
    }
    let elements = children(domain, "devices").flat_map(|devices| children(devices, "disk"));
    // The target also opens the source of a backing store.
    let sources =
        elements.flat_map(|disk| disk.descendants()).filter(|it| it.has_tag_name("source"));
    let mut disks = Vec::<Disk>::new();
    for source in sources.filter(|it| it.attribute("protocol") == Some("nbd")) {
        let refuse = |why: &str| {
            format!("the disk in line {} {why}", document.text_pos_at(source.range().start).row)
        };
        let Some(disk) = parse(source).map_err(refuse)? else { continue };
        if disks
            .iter()
            .any(|other| other.volume == disk.volume && other.writer_id == disk.writer_id)
        {
            return Err(refuse("repeats an earlier disk"));
        }
        disks.push(disk);
    }
    Ok(disks)
}

fn parse(source: Node<'_, '_>) -> Result<Option<Disk>, &'static str> {
    let Some(name) = source.attribute_node("name") else { return Ok(None) };
    if name.value().ends_with("@single") {
        return Err("has no writer ID");
    }
    let Some((volume, writer)) = name.value().split_once("@single:") else { return Ok(None) };
    let writer_id = WriterMode::split(writer).0.parse().map_err(|_| "has an invalid writer ID")?;
    if volume.contains('@') || name.value().parse::<ExportName>().is_err() {
        return Err("has an invalid volume name");
    }
    Ok(Some(Disk {
        volume: volume.to_owned(),
        writer_id,
        server: server(source)
            .ok_or("needs a <host> with a valid name and TCP port, or a socket")?,
        uses_tls: source.attribute("tls") == Some("yes"),
        export: name.range_value(),
    }))
}

fn server(source: Node<'_, '_>) -> Option<Address> {
    let host = children(source, "host").next()?;
    if host.attribute("transport") == Some("unix") {
        return Some(Address::Unix(host.attribute("socket")?.into()));
    }
    let (name, port) = (host.attribute("name")?, host.attribute("port").unwrap_or("10809"));
    let address =
        if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") };
    address.parse().ok().map(|it: HostPort| Address::Tcp(it.to_string()))
}

fn children<'a, 'xml>(
    parent: Node<'a, 'xml>,
    name: &'static str,
) -> impl Iterator<Item = Node<'a, 'xml>> {
    parent.children().filter(move |child| child.has_tag_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPORT: &str = "a&amp;&#233;@single:0000000000000000000000000000000a,resume";

    fn disk(export: &str, host: &str) -> String {
        format!("<disk><source protocol='nbd' name = \"{export}\"><host {host}/></source></disk>")
    }

    fn domain(devices: &str) -> String {
        format!("\u{feff}<domain>\r\n<title>é</title><devices>{devices}</devices></domain>\r\n")
    }

    #[test]
    fn only_disks_with_a_writer_id_are_found() {
        let ours = disk(EXPORT, "name='::1'");
        let others = disk("a@ro", "") + &disk("a", "") + &ours.replace("nbd", "rbd");
        let xml = domain(&format!("<!-- {ours} -->{others}{ours}"));
        let [found] = <[Disk; 1]>::try_from(disks(&xml).unwrap()).unwrap();
        assert_eq!((&*found.volume, &*found.server.to_string()), ("a&é", "[::1]:10809"));
        assert_eq!(&xml[found.export], EXPORT);
    }

    #[test]
    fn bad_input_is_named() {
        let good = disk(EXPORT, "name='localhost'");
        for (xml, reason) in [
            (String::new(), "invalid XML"),
            ("<a>".repeat(100_000), "invalid XML"),
            ("<!DOCTYPE domain [<!ENTITY a 'b'>]><domain/>".to_owned(), "invalid XML"),
            (domain(&good) + "<", "invalid XML"),
            (domain(&good.repeat(2)), "line 2 repeats"),
            (good, "<domain>"),
            (domain(&disk("a@single", "")), "no writer ID"),
            (domain(&disk("a@single:1", "")), "invalid writer ID"),
            (domain(&disk(&format!("v@{EXPORT}"), "")), "volume name"),
            (domain(&disk(EXPORT, "name='localhost' port='65536'")), "<host>"),
            (domain(&disk(EXPORT, "transport='unix'")), "<host>"),
        ] {
            let error = disks(&xml).unwrap_err();
            assert!(error.contains(reason), "{reason}: {error}");
        }
    }
}
