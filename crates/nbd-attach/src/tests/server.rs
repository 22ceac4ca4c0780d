//! An NBD server that performs only the handshake, with the answers that a test chooses.

use std::io::{self, Read as _};
use std::net::Shutdown;
use std::sync::{Arc, Mutex};

use nbd_model::writer::TAKEN_OVER;
use nbd_proto::constants::option_reply::{ACK, ERR_PLATFORM, ERR_POLICY, ERR_UNKNOWN, INFO};
use nbd_proto::constants::{OPTION_REPLY_MAGIC, info, option};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::SIZE;

#[derive(Debug, Clone, Copy)]
pub(super) enum Answer {
    /// Offers the volume with this size.
    Serve(u64),
    /// Offers the volume on the machine with this number.
    OnMachine(u64),
    /// Like `OnMachine`, but cannot open a session.
    OnlyDescribes(u64),
    /// Offers an export with this description.
    Snapshot(&'static str),
    /// Reports this branch. With `None`, it knows all suffixes except the one that asks for it.
    Branch(Option<&'static str>),
    /// Admits single writers as the cluster does, but no writer ever times out.
    OneWriter,
    /// Like `OneWriter`, but a writer can only resume.
    OnlyResumes,
    /// Refuses new writers, as if the last one always resumed first.
    Held,
    /// Another writer has taken the volume.
    TakenOver,
    Refuse(u32),
    /// Describes the volume, but refuses `NBD_OPT_GO`.
    RefuseSession(u32),
    /// Knows no suffixes. It has the volume `vol`, and may offer to create others.
    Old {
        creates: bool,
    },
    /// Answers no option, like a frozen server.
    Silent,
}

pub(super) struct Server {
    pub(super) address: String,
    state: Arc<Mutex<State>>,
}

struct State {
    answer: Answer,
    sessions: Vec<(String, std::net::TcpStream)>,
}

impl State {
    fn admits_writer(&self, export: &str) -> bool {
        let Some((last, stream)) = self.sessions.last() else {
            return !export.ends_with(",resume");
        };
        let mut request = [0; 28];
        let has_left = stream.peek(&mut request).is_ok() && request[6..8] == [0, 2];
        last.trim_end_matches(",resume") == export.trim_end_matches(",resume")
            || has_left && !export.ends_with(",resume")
    }
}

impl Server {
    /// The server ends with the test's runtime.
    pub(super) fn start() -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let listener = TcpListener::from_std(listener).unwrap();
        let state = Arc::new(Mutex::new(State { answer: Answer::Serve(SIZE), sessions: vec![] }));
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(negotiate(stream, Arc::clone(&shared)));
            }
        });
        Self { address, state }
    }

    pub(super) fn answer(&self, answer: Answer) {
        self.state.lock().unwrap().answer = answer;
    }

    pub(super) fn sessions(&self) -> Vec<String> {
        self.state.lock().unwrap().sessions.iter().map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn close_sessions(&self) {
        for (_, stream) in &self.state.lock().unwrap().sessions {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Whether the first request of a session was `NBD_CMD_DISC`. Waits for this request.
    pub(super) fn got_disconnect(&self) -> bool {
        self.state.lock().unwrap().sessions.iter_mut().any(|(_, stream)| {
            let mut request = [0; 28];
            stream.set_nonblocking(false).unwrap();
            stream.read_exact(&mut request).is_ok() && request[6..8] == [0, 2]
        })
    }
}

async fn negotiate(mut stream: TcpStream, state: Arc<Mutex<State>>) -> io::Result<()> {
    stream.write_all(b"NBDMAGICIHAVEOPT\0\x03").await?;
    stream.read_u32().await?;
    loop {
        stream.read_u64().await?;
        let asked = stream.read_u32().await?;
        let mut data = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut data).await?;
        let Some((length, rest)) = data.split_first_chunk() else { return Ok(()) };
        let name = str::from_utf8(&rest[..u32::from_be_bytes(*length) as usize]).unwrap();
        let answer = state.lock().unwrap().answer;
        let wants_branch = name.ends_with("@ro,branch");
        let offer = match answer {
            Answer::Serve(size) => Ok(("vol", size)),
            Answer::OnlyDescribes(_) if asked == option::INFO => Ok(("vol", SIZE)),
            Answer::OnlyDescribes(_) => Err(ERR_PLATFORM),
            Answer::Branch(None) if wants_branch => Err(ERR_UNKNOWN),
            Answer::Snapshot(_) | Answer::Branch(_) | Answer::OnMachine(_) => Ok(("vol", SIZE)),
            Answer::OneWriter | Answer::OnlyResumes | Answer::Held if asked == option::INFO => {
                Ok(("vol", SIZE))
            }
            Answer::Held => name.ends_with(",resume").then_some(("vol", SIZE)).ok_or(ERR_POLICY),
            Answer::OnlyResumes if !name.ends_with(",resume") => Err(ERR_PLATFORM),
            Answer::OneWriter | Answer::OnlyResumes => {
                state.lock().unwrap().admits_writer(name).then_some(("vol", SIZE)).ok_or(ERR_POLICY)
            }
            Answer::RefuseSession(_) if asked == option::INFO => Ok(("vol", SIZE)),
            Answer::Refuse(error) | Answer::RefuseSession(error) => Err(error),
            Answer::Old { creates } if creates || name == "vol" => Ok((name, SIZE)),
            Answer::Old { .. } => Err(ERR_UNKNOWN),
            Answer::TakenOver => Err(ERR_POLICY),
            Answer::Silent => continue,
        };
        let description = match answer {
            Answer::Snapshot(text) => text,
            Answer::Branch(Some(text)) if wants_branch => text,
            Answer::Branch(_) => "what a user has written",
            _ => "",
        };
        let locality = match answer {
            Answer::OnMachine(machine) | Answer::OnlyDescribes(machine) => {
                let numbers = [1, machine, 0].map(u64::to_be_bytes).concat();
                reply(asked, INFO, &[&info::LOCALITY.to_be_bytes()[..], &numbers, &[0, 0]].concat())
            }
            _ => Vec::new(),
        };
        let replies = match offer {
            Ok((canonical, size)) => [
                reply(asked, INFO, &[&[0, 0], &size.to_be_bytes()[..], &[0, 1]].concat()),
                reply(asked, INFO, &[&[0, 1], canonical.as_bytes()].concat()),
                reply(asked, INFO, &[&[0, 2], description.as_bytes()].concat()),
                locality,
                reply(asked, ACK, &[]),
            ]
            .concat(),
            Err(error) if matches!(answer, Answer::TakenOver) => {
                reply(asked, error, TAKEN_OVER.as_bytes())
            }
            Err(error) => reply(asked, error, &[]),
        };
        if asked == option::GO && offer.is_ok() {
            // The session is listed before the client learns of it.
            let mut stream = stream.into_std()?;
            state.lock().unwrap().sessions.push((name.to_owned(), stream.try_clone()?));
            return io::Write::write_all(&mut stream, &replies);
        }
        stream.write_all(&replies).await?;
    }
}

fn reply(asked: u32, kind: u32, data: &[u8]) -> Vec<u8> {
    let header = [asked, kind, u32::try_from(data.len()).unwrap()].map(u32::to_be_bytes).concat();
    [&OPTION_REPLY_MAGIC.to_be_bytes()[..], &header, data].concat()
}
