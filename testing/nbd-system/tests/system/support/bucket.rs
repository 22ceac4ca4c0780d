//! A bucket in memory, with the rules and quirks of services that the tests cannot run.
//!
//! It also answers as the web proxy for that bucket, and as the servers that hand out roles.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use jiff::{SignedDuration, Timestamp};

pub(crate) struct StandIn {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    /// Amazon's rule for a bucket with Object Lock.
    pub(crate) needs_checksum: bool,
    /// What `rclone serve s3` does.
    pub(crate) sends_parts_with_200: bool,
    /// The credentials may write, but not delete.
    pub(crate) forbids_deletions: bool,
    /// A lifecycle rule has moved these objects to Glacier.
    pub(crate) archived: BTreeSet<String>,
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    /// The heads of all requests.
    pub(crate) requests: Vec<String>,
    /// A file gets this text when a request arrives.
    pub(crate) renewal: Option<(std::path::PathBuf, String)>,
}

/// The status, more headers, and the body.
type Answer = (u16, String, Vec<u8>);

impl StandIn {
    pub(crate) fn start(state: State) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, state) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(state)));
        let weak = Arc::downgrade(&state);
        thread::spawn(move || {
            while let (Ok((stream, _)), Some(state)) = (listener.accept(), weak.upgrade()) {
                thread::spawn(move || serve(&stream, &state));
            }
        });
        Self { address, state }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// The heads of the requests since the last call.
    pub(crate) fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state().requests)
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        // Without the state, the next connection ends the listener.
        self.state = Arc::default();
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let (mut reader, mut head, mut body) = (BufReader::new(stream), String::new(), Vec::new());
    while reader.read_line(&mut head)? > 2 {}
    let length = header(&head, "content-length").map_or(0, |length| length.parse().unwrap());
    reader.take(length).read_to_end(&mut body)?;
    let (status, headers, body) = state.lock().unwrap().answer(&head, body);
    let common = format!("connection: close\r\netag: \"1\"\r\ncontent-length: {}", body.len());
    let head = format!("HTTP/1.1 {status} X\r\n{headers}{common}\r\n\r\n");
    stream.write_all(&[head.into_bytes(), body].concat())
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

fn text(status: u16, text: impl Into<String>) -> Answer {
    (status, String::new(), text.into().into_bytes())
}

fn refusal(status: u16, code: &str) -> Answer {
    text(status, format!("<Error><Code>{code}</Code></Error>"))
}

impl State {
    fn answer(&mut self, head: &str, body: Vec<u8>) -> Answer {
        let [method, target, ..] = Vec::from_iter(head.split(' '))[..] else {
            return text(400, "");
        };
        self.requests.push(head.to_owned());
        if let Some((file, text)) = self.renewal.take() {
            std::fs::write(file, text).unwrap();
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.find("prod/").map_or("", |start| &path[start..]);
        let expiry = Timestamp::now() + SignedDuration::from_hours(1);
        match method {
            "CONNECT" => text(403, ""),
            "POST" => text(
                200,
                format!(
                    "<R><AssumeRoleWithWebIdentityResult><Credentials><SessionToken>of-role\
                 </SessionToken><SecretAccessKey>secret</SecretAccessKey><AccessKeyId>role\
                 </AccessKeyId><Expiration>{expiry}</Expiration></Credentials>\
                 </AssumeRoleWithWebIdentityResult></R>"
                ),
            ),
            _ if path.ends_with("/ours") => text(
                200,
                format!(
                    r#"{{"AccessKeyId": "role", "SecretAccessKey": "secret", "Token": "of-role",
                     "Expiration": "{expiry}"}}"#
                ),
            ),
            _ if path.starts_with("/latest/") => text(200, "ours"),
            "PUT" if self.needs_checksum && header(head, "content-md5").is_none() => {
                refusal(400, "InvalidRequest")
            }
            "PUT" => {
                self.objects.insert(key.to_owned(), body);
                text(200, "")
            }
            "DELETE" if self.forbids_deletions => refusal(403, "AccessDenied"),
            "DELETE" => {
                self.objects.remove(key);
                text(204, "")
            }
            _ if key.is_empty() => self.list(&query.replace("%2F", "/")),
            _ if self.archived.contains(key) => refusal(403, "InvalidObjectState"),
            _ => self.read(key, header(head, "range").unwrap()),
        }
    }

    fn read(&self, key: &str, range: &str) -> Answer {
        let Some(object) = self.objects.get(key) else { return refusal(404, "NoSuchKey") };
        let (first, last) = range.trim_start_matches("bytes=").split_once('-').unwrap();
        let (first, last) = (first.parse().unwrap(), last.parse::<usize>().unwrap());
        let last = last.min(object.len() - 1);
        let status = if self.sends_parts_with_200 { 200 } else { 206 };
        let range = format!("content-range: bytes {first}-{last}/{}\r\n", object.len());
        (status, range, object[first..=last].to_vec())
    }

    fn list(&self, query: &str) -> Answer {
        let prefix = query.split('&').find_map(|it| it.strip_prefix("prefix=")).unwrap_or_default();
        let entry = |(key, object): (&String, &Vec<u8>)| {
            let class = if self.archived.contains(key) { "GLACIER" } else { "STANDARD" };
            Some(match key.strip_prefix(prefix)?.split_once('/') {
                Some((name, _)) if query.contains("delimiter=") => {
                    format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
                }
                _ => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><StorageClass>{class}</StorageClass>\
                     <LastModified>2026-01-02T03:04:05Z</LastModified></Contents>",
                    object.len()
                ),
            })
        };
        let entries: BTreeSet<_> = self.objects.iter().filter_map(entry).collect();
        text(200, format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(entries)))
    }
}
