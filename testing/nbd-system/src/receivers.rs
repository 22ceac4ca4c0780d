//! Receivers of notifications on loopback: a webhook, and the mail servers aiosmtpd and Exim.

mod exim;

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;

pub use self::exim::Exim;

/// Longer than the minute within which a problem is reported.
const PATIENCE: Duration = Duration::from_secs(120);

/// The body of each answer of a [`Webhook`]. Only `notify test` may show it.
pub const ANSWER_BODY: &str = "private-answer";

/// A request or a mail.
#[derive(Debug, Clone)]
pub struct Received {
    /// The method and target of a request, or the recipients of a mail.
    pub target: String,
    pub headers: Vec<(String, String)>,
    /// For a mail, the decoded text.
    pub body: String,
}

impl Received {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|it| it.0.eq_ignore_ascii_case(name)).map(|it| it.1.as_str())
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).expect("the body is JSON")
    }
}

/// All that a receiver has got, the oldest first.
#[derive(Debug, Default)]
pub struct Inbox {
    items: Mutex<Vec<Received>>,
    grown: Condvar,
}

impl Inbox {
    pub fn all(&self) -> Vec<Received> {
        lock(&self.items).clone()
    }

    /// Returns all items, and forgets them.
    pub fn take(&self) -> Vec<Received> {
        std::mem::take(&mut lock(&self.items))
    }

    /// Waits for the first item whose body contains `text`.
    #[track_caller]
    pub fn wait_for(&self, text: &str) -> Received {
        let find = |items: &[Received]| items.iter().find(|it| it.body.contains(text)).cloned();
        let waited =
            self.grown.wait_timeout_while(lock(&self.items), PATIENCE, |it| find(it).is_none());
        let (items, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let Some(found) = find(&items) else { panic!("no message has {text:?}: {items:#?}") };
        found
    }

    fn push(&self, item: Received) {
        lock(&self.items).push(item);
        self.grown.notify_all();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How a [`Webhook`] answers.
#[derive(Debug, Clone, Copy)]
pub enum Answer {
    /// With the header `Location: /moved`.
    Status(u16),
    /// Status 429, with these seconds in `Retry-After`.
    Later(u32),
    /// Status 404 for all methods but `GET`.
    OnlyToGet,
    Never,
    /// Status 200, and a body without an end.
    Endless,
}

/// An HTTP server that keeps all requests. It runs until the process ends.
#[derive(Debug)]
pub struct Webhook {
    pub address: SocketAddr,
    pub inbox: Arc<Inbox>,
    answer: Arc<Mutex<Answer>>,
}

impl Webhook {
    pub fn start() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let answer = Arc::new(Mutex::new(Answer::Status(200)));
        let webhook = Self { address: listener.local_addr()?, inbox: Arc::default(), answer };
        let (inbox, answer) = (Arc::clone(&webhook.inbox), Arc::clone(&webhook.answer));
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let (inbox, answer) = (Arc::clone(&inbox), *lock(&answer));
                thread::spawn(move || serve(&stream, &inbox, answer));
            }
        });
        Ok(webhook)
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    pub fn answer(&self, answer: Answer) {
        *lock(&self.answer) = answer;
    }
}

fn serve(mut stream: &TcpStream, inbox: &Inbox, answer: Answer) -> anyhow::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty());
    let target = head.next().context("no request")?.replace(" HTTP/1.1", "");
    let header = |line: String| line.split_once(": ").map(|it| (it.0.to_owned(), it.1.to_owned()));
    let headers = head.filter_map(header).collect();
    let mut request = Received { target, headers, body: String::new() };
    let length = request.header("content-length").unwrap_or("0").parse()?;
    (&mut reader).take(length).read_to_string(&mut request.body)?;
    let (target, is_get) = (request.target.clone(), request.target.starts_with("GET "));
    inbox.push(request);
    match answer {
        Answer::Status(status) => {
            write!(stream, "HTTP/1.1 {status} X\r\nLocation: /moved\r\n\r\n")?;
            write!(stream, "{ANSWER_BODY}\x1b to {target}\nsecond line")?;
        }
        Answer::Later(seconds) => {
            write!(stream, "HTTP/1.1 429 X\r\nRetry-After: {seconds}\r\n\r\n")?;
        }
        Answer::OnlyToGet => {
            write!(stream, "HTTP/1.1 {} X\r\n\r\n", if is_get { 200 } else { 404 })?
        }
        Answer::Never => _ = io::copy(&mut reader, &mut io::sink())?,
        Answer::Endless => {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
            io::copy(&mut io::repeat(b'x'), &mut stream)?;
        }
    }
    Ok(())
}

/// An SMTP server that keeps all mail. It refuses the recipients named `nobody`, and defers
/// `grey` once. It hangs up without confirming a mail to `mute`.
#[derive(Debug)]
pub struct MailServer {
    pub port: u16,
    pub inbox: Arc<Inbox>,
    process: Child,
}

impl MailServer {
    /// Where Debian's package `python3-aiosmtpd` puts the server.
    pub const LIBRARY: &str = "/usr/lib/python3/dist-packages/aiosmtpd";

    pub fn start() -> anyhow::Result<Self> {
        Self::spawn(&[])
    }

    /// The server requires STARTTLS, and the user `me` with the password `p@ss`.
    pub fn with_tls(certificate: &Path, key: &Path) -> anyhow::Result<Self> {
        Self::spawn(&[certificate, key])
    }

    pub fn url(&self) -> String {
        format!("smtp://127.0.0.1:{}", self.port)
    }

    fn spawn(files: &[&Path]) -> anyhow::Result<Self> {
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-uc", include_str!("receivers/mail_server.py")]).args(files);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(process.stdout.take().context("no output")?).lines();
        let port = lines.next().context("aiosmtpd does not start")??.parse()?;
        let server = Self { port, inbox: Arc::default(), process };
        let inbox = Arc::clone(&server.inbox);
        thread::spawn(move || {
            let mails = lines.map_while(|line| serde_json::from_str(&line.ok()?).ok());
            mails
                .for_each(|(target, headers, body)| inbox.push(Received { target, headers, body }));
        });
        Ok(server)
    }
}

impl Drop for MailServer {
    fn drop(&mut self) {
        // Waiting closes the server's standard input, which ends it.
        let _ = self.process.wait();
    }
}

/// Puts TLS in front of a port on loopback, for `https://` and `smtps://`.
#[derive(Debug)]
pub struct TlsFront {
    pub port: u16,
    process: Child,
}

impl TlsFront {
    pub fn start(plain_port: u16, certificate: &Path, key: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-uc", include_str!("receivers/tls_front.py")]);
        command.arg(plain_port.to_string()).args([certificate, key]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(process.stdout.take().context("no output")?).lines();
        let port = lines.next().context("the TLS server does not start")??.parse()?;
        Ok(Self { port, process })
    }
}

impl Drop for TlsFront {
    fn drop(&mut self) {
        let _ = self.process.wait();
    }
}
