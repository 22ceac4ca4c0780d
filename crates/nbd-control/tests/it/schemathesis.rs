//! Runs requests generated from the OpenAPI document against fake replicas. `nbd-system` uses real
//! ones.

use nbd_testkit::schemathesis;

use crate::fake::Fixture;

mod long {
    use super::*;

    #[test]
    fn schemathesis_finds_nothing() {
        schemathesis::isolated(check);
    }

    fn check() {
        let fixture = Fixture::new(2, &[]);
        // Other operations add fake nodes that never answer, for which this one rightly reports
        // 503.
        let arguments = ["--include-operation-id=getNodeDiagnostics", "--max-examples=12"];
        schemathesis::run(fixture.http, &[&arguments[..], &["--request-timeout=20"]].concat());
        let arguments = [
            "--exclude-operation-id=watchOperation",
            "--exclude-operation-id=getNodeDiagnostics",
            "--max-examples=12",
        ];
        schemathesis::run(fixture.http, &[&arguments[..], &["--request-timeout=20"]].concat());
        // Operations on fake replicas never finish, so a short timeout ends each stream.
        let arguments = ["--include-operation-id=watchOperation", "--max-examples=2"];
        schemathesis::run(fixture.http, &[&arguments[..], &["--request-timeout=1"]].concat());
    }
}
