//! Finds out which load balancer `nbdctl` chooses for a copy, from the bytes on the network.

use std::fs;

use anyhow::{Context as _, Result};
use nbd_testkit::nbd_ca::{Role, Validity};
use nbd_testkit::{noise, without_settings};

use super::Bench;
use crate::bounds::Bound;
use crate::hosts::{OUTSIDE, Site};
use crate::side_by_side::in_turn;
use crate::system::output;

/// Far more than the probes and heartbeats during a copy.
const IMAGE_BYTES: usize = 4 << 20;

impl Bench<'_> {
    pub(super) fn choice(&self) -> Result<()> {
        let [imports, exports] = in_turn(1, &self.sites, |site| self.copies(site))?;
        for (name, counts) in [("imports", imports), ("exports", exports)] {
            let what = format!("outside: {name} that choose the leader's machine, of 3");
            self.table.print(&what, &counts, Some(Bound::AtLeast(3.0)));
        }
        Ok(())
    }

    /// Each load balancer is the first of the list once.
    fn copies(&self, site: &Site) -> Result<[f64; 2]> {
        let (cluster, directory) = (&site.cluster, site.cluster.directory());
        let control = self.hosts.on(OUTSIDE, || Ok(cluster.control()))?;
        let mut settings = format!("server = \"127.0.0.1:{}\"\n", control.http_address().1);
        if site.client.is_some() {
            let admin = cluster.authority().issue(Role::Admin, "copy", &[], Validity::default())?;
            settings += &format!("tls = \"{}\"\n", admin.directory.display());
        }
        fs::write(directory.join("image"), noise(1, IMAGE_BYTES)).context("write an image")?;
        let addresses = site.balancers.iter().map(|it| it.nbd_address());
        let mut list: Vec<_> = addresses.map(|(host, port)| format!("{host}:{port}")).collect();
        let mut counts = [0.0; 2];
        for volume in ["first", "second", "third"] {
            let text = format!("{settings}nbd = \"{}\"\n", list.join(","));
            fs::write(directory.join("nbdctl.toml"), text).context("write nbdctl.toml")?;
            let copies: [&[&str]; 2] =
                [&["import", "--create", "image", volume], &["export", volume, volume]];
            for (count, arguments) in counts.iter_mut().zip(copies) {
                let mut copy = without_settings(std::path::absolute(&site.nbdctl)?);
                copy.current_dir(directory).arg("--config=nbdctl.toml").args(arguments);
                self.shaper.take_traffic(OUTSIDE);
                self.hosts.on(OUTSIDE, || output(&mut copy))?;
                let bytes = self.shaper.take_traffic(OUTSIDE);
                if bytes[cluster.wait_leader()] > bytes.iter().sum::<f64>() / 2.0 {
                    *count += 1.0;
                }
            }
            list.rotate_left(1);
        }
        Ok(counts)
    }
}
