//! From when the end of a certificate deserves a warning.

use std::time::Duration;

use nbd_ca::{BALANCER, Validity};

use crate::support::Ca;

#[test]
fn warnings_begin_after_the_renewal_is_due_and_at_most_30_days_early() {
    let ca = Ca::new();
    for (lifetime, left, warns) in
        [(400, 31, false), (400, 29, true), (30, 9, false), (30, 7, true)]
    {
        let not_after = Validity::days(left).not_after;
        let not_before = not_after - Duration::from_hours(24 * lifetime);
        ca.authority.renew(&[BALANCER], &[], Some(Validity { not_before, not_after })).unwrap();
        let found = ca.process(BALANCER).expiring().map(|(_, expiry)| expiry.is_some());
        assert_eq!(found, [warns, false, false], "{left} of {lifetime} days");
    }
}
