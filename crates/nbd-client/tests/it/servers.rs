//! Tests the client against third-party servers and a faulty server.

use std::process::{Child, Command as Process, Stdio};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use nbd_client::{Address, ConnectError, Connection, ConnectionLost, Error, Options};
use nbd_proto::constants::{TransmissionFlags, option};
use nbd_proto::{
    ClientHandshakeError, ExchangeError, ExportInfo, ExportName, ExportRefusal, HandshakeEvent,
    NbdError, ReplyEncoder, ReplyStyle, ReplyTo, ServerHandshake,
};
use nbd_testkit::nbd_ca::Policy;
use nbd_testkit::{TestCa, free_port, require_tools, tools};
use nbd_tls::{Reason, Tls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// A third-party server with a 16 MiB export on a Unix socket. Killed on drop.
struct Server {
    child: Child,
    address: Address,
    directory: tempfile::TempDir,
}

impl Server {
    async fn start(program: &str, arguments: impl FnOnce(&str) -> Vec<String>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("nbd");
        let child = Process::new(tools::tool(program).unwrap())
            .args(arguments(socket.to_str().unwrap()))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let address = Address::Unix(socket);
        let server = Self { child, address, directory };
        for _ in 0..1000 {
            if Connection::open(&server.address, &ExportName::default(), &Options::default())
                .await
                .is_ok()
            {
                return server;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{program} does not listen in {}", server.directory.path().display());
    }

    async fn nbdkit() -> Self {
        Self::start("nbdkit", |socket| {
            ["--foreground", "--unix", socket, "memory", "16M"].map(str::to_owned).to_vec()
        })
        .await
    }

    /// nbdkit on a TCP port. `tls` is its mode: `off`, `on` or `require`.
    async fn nbdkit_with_tls(tls: &str, ca: &TestCa) -> Self {
        let port = free_port();
        let child = Process::new(tools::tool("nbdkit").unwrap())
            .args(["--foreground", "--ipaddr=127.0.0.1", "--tls-verify-peer"])
            .args([format!("--port={port}"), format!("--tls={tls}")])
            .arg(format!("--tls-certificates={}", ca.balancer().display()))
            .args(["memory", "16M"])
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let address = Address::Tcp(format!("127.0.0.1:{port}"));
        let server = Self { child, address, directory: tempfile::tempdir().unwrap() };
        for _ in 0..3000 {
            if TcpStream::connect(("127.0.0.1", port)).await.is_ok() {
                return server;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("nbdkit does not listen on port {port}");
    }

    /// Connects with the certificate of a new client of `ca`.
    async fn connect_with_tls(&self, ca: &TestCa) -> Result<Connection, ConnectError> {
        let tls = Some(Tls::open_client(&ca.client("alice")).unwrap());
        let options = Options { tls, ..Options::default() };
        Connection::open(&self.address, &ExportName::default(), &options).await
    }

    async fn connect(&self, replies: ReplyStyle) -> Connection {
        let options = Options { replies, ..Options::default() };
        Connection::open(&self.address, &ExportName::default(), &options).await.unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test]
async fn every_operation_works_in_every_style() {
    require_tools!["nbdkit"];
    let server = Server::nbdkit().await;
    for replies in [ReplyStyle::Simple, ReplyStyle::Structured, ReplyStyle::Extended] {
        let connection = server.connect(replies).await;
        assert_eq!(connection.size(), 16 << 20);
        assert!(connection.attached().replies <= replies);
        assert!(connection.supports(TransmissionFlags::SEND_FLUSH));
        connection.write(1000, Bytes::from_static(b"hello")).await.unwrap();
        connection.flush().await.unwrap();
        assert_eq!(connection.read(999, 7).await.unwrap(), b"\0hello\0");
        connection.write_zeroes(1001, 2).await.unwrap();
        assert_eq!(connection.read(1000, 5).await.unwrap(), b"h\0\0lo");
        let past_end = connection.read((16 << 20) - 1, 2).await.unwrap_err();
        assert_eq!(past_end.nbd_error(), Some(NbdError::Inval), "{past_end}");
        if connection.attached().allocation_context.is_some() {
            let extents = connection.block_status(8 << 20, 1 << 20).await.unwrap();
            assert!(extents[0].zero && extents[0].len == 1 << 20, "{extents:?}");
        }
        connection.write_zeroes(0, 16 << 20).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_get_their_own_replies() {
    require_tools!["nbdkit"];
    let server = Server::nbdkit().await;
    let connection = server.connect(ReplyStyle::Extended).await;
    let each = |work: fn(Connection, u8) -> tokio::task::JoinHandle<()>| {
        let tasks: Vec<_> = (0..64).map(|block| work(connection.clone(), block)).collect();
        async {
            for task in tasks {
                task.await.unwrap();
            }
        }
    };
    each(|connection, block| {
        tokio::spawn(async move {
            let data = Bytes::from(vec![block; 256 << 10]);
            connection.write(u64::from(block) * (256 << 10), data).await.unwrap();
        })
    })
    .await;
    each(|connection, block| {
        tokio::spawn(async move {
            let data = connection.read(u64::from(block) * (256 << 10), 256 << 10).await.unwrap();
            assert!(data.iter().all(|byte| *byte == block) && data.len() == 256 << 10);
        })
    })
    .await;
}

/// The writes exceed the socket's buffers, so the last bytes of a request need a flush.
#[tokio::test]
async fn large_requests_pass_through_tls() {
    require_tools!["nbdkit"];
    let ca = TestCa::new("test", &[], Policy::default());
    let server = Server::nbdkit_with_tls("require", &ca).await;
    let connection = server.connect_with_tls(&ca).await.unwrap();
    for round in 1..=3 {
        let data: Bytes =
            (0..=250).map(|byte| byte ^ round).collect::<Vec<u8>>().repeat(30_000).into();
        connection.write(7, data.clone()).await.unwrap();
        assert!(connection.read(7, data.len() as u64).await.unwrap() == data);
    }
}

#[tokio::test]
async fn a_client_with_certificates_never_uses_a_plain_connection() {
    require_tools!["nbdkit"];
    let [ca, foreign] = [(); 2].map(|()| TestCa::new("test", &[], Policy::default()));
    let plain = Server::nbdkit_with_tls("off", &ca).await;
    let error = plain.connect_with_tls(&ca).await.unwrap_err();
    assert!(matches!(error, ConnectError::Handshake(ClientHandshakeError::TlsRefused { .. })));

    let optional = Server::nbdkit_with_tls("on", &ca).await;
    let error = optional.connect_with_tls(&foreign).await.unwrap_err();
    assert!(!error.is_transient());
    assert!(matches!(error, ConnectError::Tls(refusal) if refusal.reason == Reason::ForeignCa));
}

#[tokio::test]
async fn a_server_that_dies_is_a_lost_connection() {
    require_tools!["nbdkit"];
    let mut server = Server::nbdkit().await;
    let connection = server.connect(ReplyStyle::Structured).await;
    server.child.kill().unwrap();
    let error = connection.read(0, 512).await.unwrap_err();
    assert!(error.is_transient() && matches!(error, Error::Lost(_)), "{error}");
    assert!(connection.is_closed());
}

/// A server that accepts any export, and replies to the first request with the bytes from `answer`.
async fn faulty_server(answer: fn(&ReplyEncoder, &mut BytesMut)) -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Address::Tcp(listener.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        let mut open = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            if let Some(encoder) = attach(&mut stream).await {
                let mut bytes = BytesMut::new();
                answer(&encoder, &mut bytes);
                stream.write_all(&bytes).await.unwrap();
            }
            open.push(stream);
        }
    });
    address
}

async fn attach(stream: &mut TcpStream) -> Option<ReplyEncoder> {
    let (mut handshake, mut input) = (ServerHandshake::new(), BytesMut::new());
    let encoder = loop {
        let event = handshake.receive(&mut input).unwrap();
        let mut attached = None;
        if let Some(HandshakeEvent::Resolve { .. }) = event {
            let name = ExportName::default();
            let description = String::new();
            let info = ExportInfo { name, description, size: 1 << 20, read_only: false };
            attached = handshake.answer_export(Ok::<_, ExportRefusal>(info));
        }
        stream.write_all(&handshake.take_output()).await.unwrap();
        if let Some(negotiated) = attached {
            break ReplyEncoder::new(&negotiated);
        }
        if event.is_none() && stream.read_buf(&mut input).await.unwrap() == 0 {
            return None;
        }
    };
    // Wait for the request.
    stream.read_buf(&mut input).await.unwrap();
    Some(encoder)
}

const TO: ReplyTo = ReplyTo { cookie: 0, offset: 0 };

#[tokio::test]
async fn protocol_violations_are_errors() {
    type Violation = fn(&ReplyEncoder, &mut BytesMut);
    type IsExpected = fn(&ConnectionLost) -> bool;
    let violations: [(Violation, IsExpected); 5] = [
        (
            |encoder, out| encoder.done(out, &ReplyTo { cookie: 77, offset: 0 }),
            |lost| {
                matches!(
                    lost,
                    ConnectionLost::Protocol(ExchangeError::UnknownCookie { cookie: 77 })
                )
            },
        ),
        (
            |encoder, out| {
                encoder.read_hole(out, &TO, 0, 512, false);
                encoder.read_hole(out, &TO, 256, 256, true);
            },
            |lost| matches!(lost, ConnectionLost::Protocol(ExchangeError::Misplaced { .. })),
        ),
        (
            |encoder, out| encoder.read_hole(out, &TO, 0, 1 << 20, true),
            |lost| matches!(lost, ConnectionLost::Protocol(ExchangeError::Reply(_))),
        ),
        (
            |encoder, out| encoder.done(out, &TO),
            |lost| matches!(lost, ConnectionLost::Protocol(ExchangeError::Incomplete { .. })),
        ),
        (
            |_, out| out.extend_from_slice(&[0xff; 64]),
            |lost| matches!(lost, ConnectionLost::Protocol(ExchangeError::Reply(_))),
        ),
    ];
    for (index, (violation, expected)) in violations.into_iter().enumerate() {
        let address = faulty_server(violation).await;
        let name = ExportName::default();
        let connection = Connection::open(&address, &name, &Options::default()).await.unwrap();
        let error = connection.read(0, 512).await.unwrap_err();
        assert!(!error.is_transient(), "{index}: {error}");
        assert!(matches!(&error, Error::Lost(lost) if expected(lost)), "{index}: {error}");
    }
}

// Goal: a refused client aborts the handshake as the protocol requires, and never requests the
// server's block sizes.
#[tokio::test]
async fn a_refused_client_aborts_the_handshake() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Address::Tcp(listener.local_addr().unwrap().to_string());
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let (mut handshake, mut input) = (ServerHandshake::new(), BytesMut::new());
        let mut record = Vec::new();
        // An error is the end of the handshake.
        while let Ok(event) = handshake.receive(&mut input) {
            if let Some(HandshakeEvent::Resolve { .. }) = event {
                handshake.answer_export(Err::<ExportInfo, _>(ExportRefusal::Unknown));
            }
            stream.write_all(&handshake.take_output()).await.unwrap();
            if event.is_none() {
                let from = input.len();
                if stream.read_buf(&mut input).await.unwrap() == 0 {
                    break;
                }
                record.extend_from_slice(&input[from..]);
            }
        }
        record
    });
    let error =
        Connection::open(&address, &ExportName::default(), &Options::default()).await.unwrap_err();
    assert!(matches!(error, ConnectError::Refused { .. }), "{error}");
    let record = server.await.unwrap();
    let number = |at: usize| u32::from_be_bytes(record[at..at + 4].try_into().unwrap());
    // The client's flags, then for each option: a magic number, the option, its length, its data.
    let (mut at, mut options) = (4, Vec::new());
    while at < record.len() {
        let (option, length) = (number(at + 8), usize::try_from(number(at + 12)).unwrap());
        options.push((option, record[at + 16..at + 16 + length].to_vec()));
        at += 16 + length;
    }
    assert_eq!(options.last(), Some(&(option::ABORT, Vec::new())));
    let (_, go) = options.iter().find(|(option, _)| *option == option::GO).unwrap();
    assert_eq!(go, &[0, 0, 0, 0, 0, 1, 0xcb, 0], "no name, and only the locality");
}

#[tokio::test]
async fn requests_without_progress_time_out() {
    let silent: fn(&ReplyEncoder, &mut BytesMut) = |_, _| {};
    // A server can send non-final error chunks forever, so they do not count as progress.
    let chatter: fn(&ReplyEncoder, &mut BytesMut) = |encoder, out| {
        for _ in 0..1000 {
            let from = out.len();
            encoder.error(out, &TO, NbdError::Io, "");
            out[from + 5] = 0;
        }
    };
    for answer in [silent, chatter] {
        let address = faulty_server(answer).await;
        let silence_max = Duration::from_millis(300);
        let options = Options { stall_timeout: silence_max, ..Options::default() };
        let connection =
            Connection::open(&address, &ExportName::default(), &options).await.unwrap();
        let error = connection.read(0, 512).await.unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert!(
            matches!(&error, Error::Lost(lost) if matches!(**lost, ConnectionLost::TimedOut(_))),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_handshake_has_a_deadline() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Address::Tcp(listener.local_addr().unwrap().to_string());
    let options = Options { connect_timeout: Duration::from_millis(200), ..Options::default() };
    let error = Connection::open(&address, &ExportName::default(), &options).await.unwrap_err();
    assert!(matches!(error, ConnectError::TimedOut(_)) && error.is_transient(), "{error}");
}
