use std::future::{pending, ready};
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;

const NAME: &str = "two.test:7400";

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn one() -> SocketAddr {
    at("10.0.0.1:7400")
}

fn other() -> SocketAddr {
    at("10.0.0.2:7400")
}

/// A connector whose resolver returns the next of `answers` for each lookup. A lookup hangs if its
/// answer is `None` or no answers are left.
fn resolver(answers: Vec<Option<Vec<SocketAddr>>>) -> (Connector, Arc<AtomicUsize>) {
    let lookups = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&lookups);
    let connector = Connector::new(move |name| {
        assert_eq!(name, NAME);
        let answer = answers.get(count.fetch_add(1, Ordering::Relaxed)).cloned().flatten();
        async move {
            match answer {
                Some(answer) => Ok(answer),
                None => pending().await,
            }
        }
    });
    (connector, lookups)
}

/// Reaches the addresses in `good`; all others drop packets.
async fn reach(connector: &Connector, good: &[SocketAddr]) -> (SocketAddr, Duration) {
    let began = Instant::now();
    let attempt = |address| {
        let works = good.contains(&address);
        async move { if works { Ok::<_, io::Error>(address) } else { pending().await } }
    };
    let reached = timeout(Duration::from_secs(60), connector.reach(NAME, attempt)).await;
    (reached.expect("within a minute").unwrap(), began.elapsed())
}

#[tokio::test(start_paused = true)]
async fn an_address_that_drops_packets_costs_one_delay_and_only_once() {
    let (connector, _) = resolver(vec![Some(vec![one(), other()])]);
    let (reached, took) = reach(&connector, &[other()]).await;
    assert_eq!(reached, other());
    assert!(took >= ATTEMPT_DELAY && took < 2 * ATTEMPT_DELAY, "{took:?}");
    let (reached, took) = reach(&connector, &[other()]).await;
    assert_eq!((reached, took), (other(), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_resolver_that_does_not_answer_costs_a_moment() {
    let (connector, lookups) = resolver(vec![Some(vec![one()])]);
    assert_eq!(reach(&connector, &[one()]).await, (one(), Duration::ZERO));
    sleep(FRESH_MAX).await;
    let (reached, took) = reach(&connector, &[one()]).await;
    assert_eq!(reached, one());
    assert!(took <= 2 * LOOKUP_GRACE, "{took:?}");
    // The lookup is still running. Later connections neither wait for it nor start another.
    for _ in 0..100 {
        assert_eq!(reach(&connector, &[one()]).await, (one(), Duration::ZERO));
    }
    assert_eq!(lookups.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn a_name_that_has_moved_is_followed() {
    let (connector, _) = resolver(vec![Some(vec![one()]), Some(vec![other()])]);
    reach(&connector, &[one()]).await;
    sleep(FRESH_MAX).await;
    assert_eq!(reach(&connector, &[other()]).await, (other(), Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_late_answer_is_used_by_the_connection_that_waits() {
    let connector = Connector::new({
        let lookups = AtomicUsize::new(0);
        move |_| {
            let first = lookups.fetch_add(1, Ordering::Relaxed) == 0;
            async move {
                if first {
                    return Ok(vec![one()]);
                }
                sleep(Duration::from_secs(2)).await;
                Ok(vec![other()])
            }
        }
    });
    reach(&connector, &[one()]).await;
    sleep(FRESH_MAX).await;
    let (reached, took) = reach(&connector, &[other()]).await;
    assert_eq!(reached, other());
    assert!(took < Duration::from_secs(3), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_failure_moves_on_at_once_and_the_last_one_is_reported() {
    let (connector, _) = resolver(vec![Some(vec![one(), other()])]);
    let began = Instant::now();
    let refuse =
        async |address: SocketAddr| Err::<(), _>(io::Error::other(format!("{address} refuses")));
    let error = connector.reach(NAME, refuse).await.unwrap_err();
    assert_eq!(error.to_string(), "10.0.0.2:7400 refuses");
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test]
async fn cached_addresses_survive_a_resolver_failure() {
    let lookups = AtomicUsize::new(0);
    let connector = Connector::new(move |_| {
        let first = lookups.fetch_add(1, Ordering::Relaxed) == 0;
        async move { if first { Ok(vec![one()]) } else { Err(io::Error::other("no resolver")) } }
    });
    reach(&connector, &[one()]).await;
    sleep(FRESH_MAX).await;
    assert_eq!(reach(&connector, &[one()]).await.0, one());
    let error = connector.connect("unknown.test:1").await.unwrap_err();
    assert_eq!(error.to_string(), "no resolver");
    // A connector can opt out of stale addresses.
    let fresh_only = Connector { allows_stale: false, ..connector };
    let attempt = async |address: SocketAddr| Ok::<_, io::Error>(address);
    let error = fresh_only.reach(NAME, attempt).await.unwrap_err();
    assert_eq!(error.to_string(), "no resolver");
}

#[test]
fn both_families_are_tried_in_turn() {
    let six = |last| at(&format!("[2001:db8::{last}]:1"));
    let four = |last| at(&format!("10.0.0.{last}:1"));
    let found = vec![six(1), six(2), six(1), four(1), four(2)];
    assert_eq!(interleave_families(found), [six(1), four(1), six(2), four(2)]);
    assert_eq!(interleave_families((1..=20).map(four).collect()).len(), ADDRESSES_MAX);
    assert_eq!(interleave_families(Vec::new()), []);
}

#[tokio::test]
async fn a_connection_to_a_reassigned_address_is_reset() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let here = server.local_addr().unwrap();
    for (later, ends) in [(at("127.0.0.9:9"), true), (here, false)] {
        let leads_to = Arc::new(Mutex::new(Some(here)));
        let answers = Arc::clone(&leads_to);
        let connector = Connector::new(move |_| {
            let answer = *answers.lock();
            ready(answer.map(|address| vec![address]).ok_or_else(|| io::ErrorKind::NotFound.into()))
        });
        drop(connector.connect_revalidating(NAME).await.unwrap());
        *leads_to.lock() = None;
        let mut connection = connector.connect_revalidating(NAME).await.unwrap();
        // Wait longer than the lookup interval, to show that lookups are retried.
        let mut read = Box::pin(connection.read_u8());
        timeout(FRESH_MAX * 2, &mut read).await.expect_err("nothing is known yet");
        *leads_to.lock() = Some(later);
        match timeout(FRESH_MAX * 3, &mut read).await {
            Ok(read) => {
                assert!(ends, "{read:?}");
                assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
            }
            Err(_) => assert!(!ends, "the connection was not reset"),
        }
    }
}
