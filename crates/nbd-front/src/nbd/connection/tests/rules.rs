//! Access rules that change between the look-up of a volume and the start of its session.

use nbd_proto::constants::option_reply::{ERR_PLATFORM, ERR_UNKNOWN};
use nbd_testkit::{ClientError, Target, TestCa, name_in_shard};
use nbd_tls::Tls;

use super::*;

#[tokio::test]
async fn a_rule_that_changes_during_the_handshake_counts() {
    let ca = TestCa::new("demo", &[], <_>::default());
    let alice =
        ca.authority().issue_in_project("billing".parse().unwrap(), "alice", <_>::default());
    let alice = Tls::open_client(&alice.unwrap().directory).unwrap();
    let rule = |value: &str| Labels::from([("cinderblock/access/billing".into(), value.into())]);
    for (later, expected) in [
        (rule("write"), None),
        (rule("read"), Some(ERR_PLATFORM)),
        (Labels::new(), Some(ERR_UNKNOWN)),
    ] {
        let fixture = Fixture::new(ReplyStyle::Simple).await;
        fixture.other_leader.size.store(SIZE, Ordering::Relaxed);
        *fixture.other_leader.labels.lock() = [rule("write"), later];
        let shards = [(OTHER_SHARD, fixture.front.shards.get(OTHER_SHARD).unwrap())].into();
        let front = Front::new(fixture.front.cluster.clone(), shards, 64 << 20, Shutdown::new());
        let front = Arc::new(front.secured_by(Some(Tls::open(&ca.balancer()).unwrap())));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = Target::external("front", listener.local_addr().unwrap().port());
        let (target, name) = (target.with_tls(alice.clone()), name_in_shard("shop/db", 1, 2));
        let client = tokio::task::spawn_blocking(move || match target.connect(&name) {
            Ok(_) => None,
            Err(ClientError::Refused { error, .. }) => Some(error),
            Err(error) => panic!("{error}"),
        });
        let (stream, peer) = listener.accept().await.unwrap();
        in_time(crate::nbd::attach::serve(stream, ConnectionOrigin { number: 1, peer }, &front))
            .await;
        assert_eq!(client.await.unwrap(), expected);
        assert_eq!(fixture.other_leader.attachments.load(Ordering::Relaxed), 1);
    }
}
