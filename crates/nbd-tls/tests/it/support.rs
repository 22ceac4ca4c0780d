//! A CA with its directories, and pairs of connected streams.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nbd_ca::{Authority, Node, Role, Setup, Validity};
use nbd_tls::{Port, Protocol, Refusal, Stream, Tls};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// A generous timeout for every wait.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// The CA of the cluster `demo`, whose one node is `n1`.
pub(crate) struct Ca {
    pub(crate) authority: Authority,
    _dir: TempDir,
}

impl Ca {
    pub(crate) fn new() -> Self {
        Self::for_host("localhost")
    }

    pub(crate) fn for_host(host: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let setup = Setup {
            cluster: "demo".to_owned(),
            nodes: vec![Node { name: "n1".to_owned(), hosts: Vec::new() }],
            hosts: vec![host.to_owned()],
            ..Setup::default()
        };
        Self { authority: Authority::init(dir.path(), &setup).unwrap(), _dir: dir }
    }

    pub(crate) fn dir(&self, name: &str) -> PathBuf {
        self.authority.directory(name)
    }

    pub(crate) fn process(&self, name: &str) -> Tls {
        Tls::open(&self.dir(name)).unwrap()
    }

    pub(crate) fn client(&self, name: &str) -> Tls {
        self.issue(name, Validity::default())
    }

    pub(crate) fn issue(&self, name: &str, validity: Validity) -> Tls {
        let issued = self.authority.issue(Role::Client, name, &[], validity).unwrap();
        Tls::open_client(&issued.directory).unwrap()
    }

    /// A copy of the directory of `name`, which the CA does not change.
    pub(crate) fn copy_of(&self, name: &str) -> TempDir {
        let copy = TempDir::new().unwrap();
        self.authority.install(name, copy.path()).unwrap();
        copy
    }
}

pub(crate) fn copy(file: &str, from: &Path, to: &Path) {
    fs::copy(from.join(file), to.join(file)).unwrap();
}

pub(crate) async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let server = listener.accept().await.unwrap().0;
    [&server, &client].iter().for_each(|socket| socket.set_nodelay(true).unwrap());
    (server, client)
}

/// The results of the server and of the client. The client's includes the server's verdict.
pub(crate) async fn handshake(
    (server, port): (&Tls, Port),
    (client, name, protocol): (&Tls, &str, Protocol),
) -> (Result<Stream, Refusal>, Result<Stream, Refusal>) {
    let (near, far) = sockets().await;
    let accept = async {
        let mut stream = server.accept(near, port).await?;
        stream.write_u8(1).await.unwrap();
        Ok(stream)
    };
    let connect = async {
        let mut stream = client.connect(far, name, protocol).await?;
        stream.confirmed().await?;
        assert_eq!(stream.read_u8().await.unwrap(), 1);
        Ok(stream)
    };
    tokio::time::timeout(DEADLINE, async { tokio::join!(accept, connect) }).await.unwrap()
}

/// Like [`handshake`], at an NBD port.
pub(crate) async fn attach(
    server: &Tls,
    client: &Tls,
) -> (Result<Stream, Refusal>, Result<Stream, Refusal>) {
    handshake((server, Port::Nbd), (client, "localhost", Protocol::Nbd)).await
}

/// The server's and the client's end of an NBD connection.
pub(crate) async fn pair(server: &Tls, client: &Tls) -> (Stream, Stream) {
    let (server, client) = attach(server, client).await;
    (server.unwrap(), client.unwrap())
}

/// Whether a byte passes from the client to the server.
pub(crate) async fn works((server, client): &mut (Stream, Stream)) -> bool {
    client.write_u8(7).await.is_ok() && server.read_u8().await.is_ok_and(|byte| byte == 7)
}
