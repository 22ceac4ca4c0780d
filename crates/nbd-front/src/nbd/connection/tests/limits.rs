//! Tests of requests that wait for a limit of their volume.

use nbd_relay::Grant;

use super::*;

const WRITE: Credit = Credit { requests: 1, bytes: 4096 };

/// A connection whose write waits for credit, and the channel for the leader's answer.
async fn limited() -> (Fixture, mpsc::Sender<AttachmentEvent>) {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    fixture.write().await;
    in_time(fixture.wait_for_mutations(1)).await;
    let answers = fixture.leader.mutations.lock()[0].1.clone();
    answers.try_send(AttachmentEvent::Revoked).unwrap();
    fixture.leader.answer_all();
    in_time(fixture.client.read_exact(&mut [0; 16])).await.unwrap();
    fixture.write().await;
    assert_eq!(question(&fixture).await, WRITE);
    (fixture, answers)
}

async fn question(fixture: &Fixture) -> Credit {
    in_time(async {
        while fixture.leader.asked.lock().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    fixture.leader.asked.lock().remove(0)
}

#[tokio::test]
async fn a_request_collects_credit_without_memory_and_none_overtakes_it() {
    let (mut fixture, answers) = limited().await;
    let grant =
        |credit, wait| answers.try_send(AttachmentEvent::Granted(Grant { credit, wait })).unwrap();
    fixture.send(Command::Trim { offset: 0, len: SIZE }).await;
    grant(Credit { requests: 9, bytes: 96 }, Duration::from_millis(5));
    assert_eq!(question(&fixture).await, Credit { requests: 0, bytes: 4000 });
    grant(WRITE, 2 * DEADLINE);
    answers.try_send(AttachmentEvent::Revoked).unwrap();
    assert_eq!(question(&fixture).await, WRITE, "new limits end the wait, and void all credit");
    assert_eq!(fixture.leader.mutations(), 0);

    let free = fixture.hold_memory().len();
    grant(WRITE, Duration::ZERO);
    assert_eq!(question(&fixture).await, Credit { requests: 1, bytes: 0 });
    assert_eq!(fixture.leader.mutations.lock()[0].0.kind, LogKind::Write);
    assert_eq!(fixture.hold_memory().len(), free - 1);
}

#[tokio::test]
async fn the_next_leader_is_asked_again_and_a_client_that_leaves_is_noticed() {
    let (fixture, answers) = limited().await;
    answers.try_send(AttachmentEvent::Lost).unwrap();
    assert_eq!(question(&fixture).await, WRITE);
    assert_eq!(fixture.leave().await.mutations(), 0);
}
