//! Handshakes, limits, and the ends of clients.

use std::time::Duration;

use nbd_proto::constants::option_reply::{ERR_PLATFORM, ERR_POLICY, ERR_UNKNOWN};
use nbd_proto::{ClientEvent, ClientGoal, Command};
use nbd_socket::limits::CLIENT_BYTES_MAX;
use tokio::time::{sleep, timeout};

use crate::support::{Flow, ID, Site, Socket, address_of, wait_until};

async fn refusal(socket: &Socket, export: &str) -> (u32, String) {
    match socket.ask(ClientGoal::Go, export).await.0 {
        ClientEvent::Refused { error, message, .. } => (error, message),
        event => panic!("{export}: {event:?}"),
    }
}

#[tokio::test]
async fn a_client_gets_the_answers_of_the_server() {
    let site = Site::start();
    let (socket, _proxy) = site.socket().await;
    site.run("volume create v --size=1MiB --description=mine");
    let ClientEvent::Attached(reader) = socket.ask(ClientGoal::Go, "v@ro").await.0 else {
        panic!()
    };
    assert_eq!((reader.export.size, reader.export.description.unwrap()), (1 << 20, "mine".into()));
    let listed = ClientEvent::Listed { name: "v".parse().unwrap(), description: "mine".into() };
    assert_eq!(socket.ask(ClientGoal::List, "").await.0, listed);

    let mut writer = socket.attach(&format!("v@single:{ID}")).await;
    assert_eq!(refusal(&socket, "missing@ro").await.0, ERR_UNKNOWN);
    let (error, message) = refusal(&socket, "v").await;
    assert!(error == ERR_POLICY && message.contains("the only writer"), "{message}");

    let too_long = Command::Read { offset: 0, len: 33 << 20, dont_fragment: false };
    writer.send(too_long, &[]).await.unwrap();
    assert!(writer.reply().await.unwrap() > 0);
    writer.begin_write(1 << 20, &[1]).await.unwrap();
    assert!(writer.reply().await.unwrap() > 0);
    site.run("volume grow v +1MiB");
    writer.begin_write(1 << 20, &[1]).await.unwrap();
    assert_eq!(writer.reply().await, Some(0));
}

#[tokio::test]
async fn a_handshake_waits_for_the_cluster_but_not_for_ever() {
    let mut site = Site::start();
    let address = address_of(&site.balancer);
    site.balancer.kill_9();
    let impatient = Socket::start(&[&address], |it| it.handshake_wait = Duration::from_millis(300));
    let (error, message) = refusal(&impatient, "v").await;
    assert!(error == ERR_PLATFORM && message.contains(&address), "{message}");
    let start = async {
        sleep(Duration::from_millis(500)).await;
        site.balancer.spawn();
    };
    let socket = Socket::start(&[&address], |_| {});
    tokio::join!(socket.attach("v"), start).0.write(1).await.unwrap();
}

#[tokio::test]
async fn a_disconnect_comes_after_all_replies_and_frees_the_volume() {
    let site = Site::start();
    let (socket, proxy) = site.socket().await;
    let mut writer = socket.attach(&format!("v@single:{ID}")).await;
    proxy.requests.send_replace(Flow::BreaksAfter(3));
    writer.begin_write(0, &[1]).await.unwrap();
    writer.disconnect().await;
    assert_eq!([writer.reply().await, writer.reply().await], [Some(0), None]);

    // qemu closes its socket without waiting.
    let mut next = socket.attach(&format!("v@single:{}", "7".repeat(32))).await;
    next.disconnect().await;
    drop(next);
    assert_eq!(socket.attach("v").await.read().await, Some(1));
}

#[tokio::test]
async fn a_new_client_ends_the_one_with_its_writer_id() {
    let site = Site::start();
    let (socket, _proxy) = site.socket().await;
    let mut old = socket.attach(&format!("v@single:{ID}")).await;
    let mut other = socket.attach(&format!("w@single:{ID}")).await;
    let mut new = socket.attach(&format!("v@single:{ID},resume")).await;
    let writes = [old.write(1).await, other.write(2).await, new.write(3).await];
    assert_eq!(writes, [None, Some(()), Some(())]);
}

#[tokio::test]
async fn only_the_client_at_its_memory_limit_waits_and_its_close_is_noticed() {
    let site = Site::start();
    let (socket, _proxy) = site.socket().await;
    let (mut greedy, data) = (socket.attach(&format!("v@single:{ID}")).await, vec![1; 1 << 20]);
    // The client takes no reply, so the data of this read stays in the forwarder.
    let read = Command::Read { offset: 0, len: 32 << 20, dont_fragment: false };
    for _ in 0..2 {
        greedy.send(read, &[]).await.unwrap();
    }
    assert!(2 * (32 << 20) + data.len() as u64 > CLIENT_BYTES_MAX);
    assert!(timeout(Duration::from_secs(1), greedy.begin_write(0, &data)).await.is_err());
    let mut modest = socket.attach("v@ro").await;
    assert_eq!(modest.read().await, Some(0));
    drop((greedy, modest));
    wait_until("the end of both", || !socket.forwarder.has_clients()).await;
}
