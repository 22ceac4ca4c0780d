//! What clients see when the forwarder loses its server.

use std::sync::Arc;
use std::time::Duration;

use nbd_client::{Address, Connection, Options};
use nbd_planted::Fault;
use nbd_proto::ReplyStyle;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::support::{Flow, ID, Proxy, Site, Socket, address_of, check, wait_until};

/// Whether a write and a read work, wherever the connection breaks in one direction.
async fn survives_each_break(site: &Site, volume: &str, replies: ReplyStyle, up: bool) -> bool {
    let (socket, proxy) = site.socket().await;
    let export = format!("{volume}-{replies:?}-{up}@single:{ID}").parse().unwrap();
    let (address, options) = (Address::Unix(socket.path), Options { replies, ..<_>::default() });
    let client = Connection::open(&address, &export, &options).await.unwrap();
    let flow = if up { &proxy.requests } else { &proxy.replies };
    for position in 0..u8::MAX {
        flow.send_replace(Flow::BreaksAfter(position.into()));
        let data = vec![position; 8];
        let exchange = async {
            client.write(4096, data.clone().into()).await?;
            // With structured replies, a hole comes before the data.
            client.read(4088, 16).await
        };
        if !exchange.await.is_ok_and(|read| read == [vec![0; 8], data.clone()].concat()) {
            return false;
        }
        if *flow.borrow() != Flow::Open {
            return position >= 48;
        }
    }
    panic!("the exchange has no end");
}

#[tokio::test]
async fn a_connection_may_break_at_each_byte() {
    let site = Arc::new(Site::start());
    check(Fault::HalfReply, async |volume| {
        let mut runs = JoinSet::new();
        for style in [ReplyStyle::Simple, ReplyStyle::Structured, ReplyStyle::Extended] {
            for up in [true, false] {
                let (site, volume) = (Arc::clone(&site), volume.to_owned());
                runs.spawn(async move { survives_each_break(&site, &volume, style, up).await });
            }
        }
        runs.join_all().await == [true; 6]
    })
    .await;
}

#[tokio::test]
async fn writers_without_an_id_are_disconnected() {
    let site = Site::start();
    let (socket, proxy) = site.socket().await;
    check(Fault::SharedWriterResent, async |volume| {
        let mut shared = socket.attach(volume).await;
        let mut single = socket.attach(&format!("other-{volume}@single")).await;
        proxy.break_connections();
        shared.write(1).await.is_none() && single.write(1).await.is_none()
    })
    .await;
}

#[tokio::test]
async fn a_writer_continues_after_the_end_of_its_session_but_not_after_a_fence() {
    let site = Site::start();
    let (socket, _proxy) = site.socket().await;
    check(Fault::AttachesAfterFence, async |volume| {
        let mut writer = socket.attach(&format!("{volume}@single:{ID}")).await;
        let sessions = site.run(&format!("session list {volume} --no-headers"));
        site.run(&format!("session end {}", sessions.split(' ').next().unwrap()));
        writer.write(1).await.unwrap();
        site.run(&format!("volume fence {volume}"));
        writer.write(2).await.is_none()
    })
    .await;
}

#[tokio::test]
async fn readers_continue_only_with_the_same_content() {
    let site = Site::start();
    let (socket, proxy) = site.socket().await;
    let mut writer = socket.attach("v").await;
    writer.write(1).await.unwrap();
    site.run("snapshot create v@old");
    writer.write(2).await.unwrap();
    site.run("snapshot create v@new");
    let (mut of_volume, mut of_snapshot) =
        (socket.attach("v@ro").await, socket.attach("v@new").await);
    proxy.break_connections();
    assert_eq!([of_volume.read().await, of_snapshot.read().await], [Some(2); 2]);

    proxy.requests.send_replace(Flow::Held);
    proxy.break_connections();
    for line in ["rollback v@old --force --yes", "rm v@new --force --yes", "create v@new"] {
        site.run(&format!("snapshot {line}"));
    }
    proxy.requests.send_replace(Flow::Open);
    assert_eq!([of_volume.read().await, of_snapshot.read().await], [None; 2]);
}

#[tokio::test]
async fn the_writes_of_a_killed_client_never_replace_those_of_its_successor() {
    let site = Site::start();
    let ((socket, proxy), (elsewhere, _other)) = (site.socket().await, site.socket().await);
    check(Fault::ResendsForGoneClient, async |volume| {
        let export = format!("{volume}@single:{ID}");
        let mut old = socket.attach(&export).await;
        proxy.requests.send_replace(Flow::Held);
        proxy.break_connections();
        old.begin_write(0, &[1]).await.unwrap();
        sleep(Duration::from_millis(300)).await;
        drop(old);
        let mut new = elsewhere.attach(&format!("{export},resume")).await;
        new.write(2).await.unwrap();
        // The next attempt of the first forwarder would see the new session.
        proxy.break_connections();
        proxy.requests.send_replace(Flow::Open);
        wait_until("the end of the old client", || !socket.forwarder.has_clients()).await;
        new.read().await == Some(2)
    })
    .await;
}

#[tokio::test]
async fn a_client_that_is_killed_at_its_memory_limit_leaves_no_write_behind() {
    let site = Site::start();
    let ((socket, proxy), (elsewhere, _other)) = (site.socket().await, site.socket().await);
    let (mut old, data) = (socket.attach(&format!("v@single:{ID}")).await, vec![1; 32 << 20]);
    proxy.requests.send_replace(Flow::Held);
    for _ in 0..2 {
        old.begin_write(0, &data).await.unwrap();
    }
    assert!(timeout(Duration::from_millis(500), old.begin_write(0, &data)).await.is_err());
    drop(old);
    let mut new = elsewhere.attach(&format!("v@single:{ID},resume")).await;
    new.write(2).await.unwrap();
    // The bytes that were on their way now reach the server.
    proxy.requests.send_replace(Flow::Open);
    wait_until("the end of the old client", || !socket.forwarder.has_clients()).await;
    sleep(Duration::from_millis(500)).await;
    assert_eq!(new.read().await, Some(2));
}

#[tokio::test]
async fn an_idle_client_lets_the_slow_requests_of_another_host_with_its_id_complete() {
    let site = Site::start();
    let ((socket, proxy), (elsewhere, _other)) = (site.socket().await, site.socket().await);
    let _idle = elsewhere.attach(&format!("v@single:{ID}")).await;
    let mut active = socket.attach(&format!("v@single:{ID},resume")).await;
    proxy.delay.send_replace(Duration::from_millis(300));
    active.write(1).await.unwrap();
}

#[tokio::test]
async fn a_repeated_write_does_not_replace_a_later_one_that_was_answered() {
    let site = Site::start();
    let (socket, proxy) = site.socket().await;
    let mut writer = socket.attach(&format!("v@single:{ID}")).await;
    proxy.replies.send_replace(Flow::Loses(16));
    writer.begin_write(0, &[1]).await.unwrap();
    wait_until("the loss of the first reply", || *proxy.replies.borrow() == Flow::Loses(0)).await;
    proxy.replies.send_replace(Flow::BreaksAfter(16));
    writer.begin_write(0, &[2]).await.unwrap();
    wait_until("the second reply", || *proxy.replies.borrow() == Flow::BreaksAfter(0)).await;
    sleep(Duration::from_millis(100)).await;
    proxy.replies.send_replace(Flow::Open);
    proxy.break_connections();
    assert_eq!([writer.reply().await, writer.reply().await], [Some(0); 2]);
    assert_eq!(writer.read().await, Some(2));
}

#[tokio::test]
async fn the_source_of_a_migration_survives_a_silent_server() {
    let site = Site::start();
    let direct = address_of(&site.balancer);
    check(Fault::DisconnectsOldConnection, async |volume| {
        let (proxy, next) =
            (Proxy::start(direct.clone()).await, Proxy::start(direct.clone()).await);
        next.requests.send_replace(Flow::Held);
        let stall_timeout = Duration::from_secs(1);
        let socket =
            Socket::start(&[&proxy.address, &next.address], |it| it.stall_timeout = stall_timeout);
        site.run(&format!("volume create {volume} --size=1MiB"));
        let mut source = socket.attach(&format!("{volume}@single:{ID},migratable")).await;
        let _target = socket.attach(&format!("{volume}@single:{},incoming", "7".repeat(32))).await;
        proxy.replies.send_replace(Flow::Held);
        source.begin_write(0, &[1]).await.unwrap();
        // An earlier resume would end the old session before it has read a disconnect.
        let sessions = format!("session list {volume} --json");
        wait_until("the end of the old session", || !site.run(&sessions).contains(ID)).await;
        next.requests.send_replace(Flow::Open);
        source.reply().await == Some(0)
    })
    .await;
}

#[tokio::test]
async fn a_client_leaves_a_failed_server_and_returns_to_that_of_its_machine() {
    let mut site = Site::start();
    let mut far = site.cluster.prepare_balancer(&["--name=far"]);
    far.set_environment("NBD_MACHINE", "far");
    far.start();
    let socket = Socket::start(&[&address_of(&far), &address_of(&site.balancer)], |forwarder| {
        forwarder.stall_timeout = Duration::from_secs(1);
        forwarder.return_after = Duration::from_millis(600);
    });
    let mut writer = socket.attach(&format!("v@single:{ID}")).await;
    let is_far = |site: &Site| {
        let sessions = site.run("session list --json");
        sessions.contains("\"via\"").then(|| sessions.contains("\"far\""))
    };
    wait_until("the nearest server", || is_far(&site) == Some(false)).await;
    // An idle client must find a frozen server too, or it would lose its volume.
    site.balancer.pause();
    wait_until("the other server", || is_far(&site) == Some(true)).await;
    site.balancer.resume();
    wait_until("the return", || is_far(&site) == Some(false)).await;
    writer.write(1).await.unwrap();
    site.balancer.kill_9();
    assert_eq!(writer.read().await, Some(1));
}
