//! Faults of the control API, the load balancers, and the service in front of the load balancers.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};

use super::{ANSWERS, FAULT_LENGTH, Trial};
use crate::compose::churn::Churn;
use crate::compose::cluster::{CONTROL, FRONT};
use crate::compose::fault::Fault;

impl Trial<'_> {
    /// Restarts the control API gracefully. Clients must be unaffected.
    pub(super) fn control_restart(&mut self) -> anyhow::Result<()> {
        let begin = Instant::now();
        Fault::Restart.begin(self.cluster, None, CONTROL, &[])?;
        let lasted = begin.elapsed();
        let resumed = self.wait_for_answers()?;
        let recovery = self.settle(&[CONTROL])?;
        let volumes = self.cluster.get(CONTROL, "/api/v1/volumes")?;
        if volumes.status != 200 || !volumes.body.contains(&self.volume) {
            bail!("the control API does not know the volumes any more: {volumes:?}");
        }
        self.report_fault(&format!("SIGTERM and start: {CONTROL}"), lasted, resumed, recovery);
        Ok(())
    }

    /// Injects a fault into a load balancer while short-lived clients use the published address.
    pub(super) fn balancer_fault(
        &mut self,
        fault: Fault,
        victim: &'static str,
    ) -> anyhow::Result<()> {
        let front = self.cluster.target(FRONT);
        if fault.ends_process() {
            front.expect_stop();
            self.cluster.target(victim).expect_stop();
        }
        let churn = Churn::start(front, &self.volume);
        // Let some clients connect before the fault.
        thread::sleep(Duration::from_millis(500));
        let begin = Instant::now();
        fault.begin(self.cluster, None, victim, &[])?;
        let began = (begin, Instant::now());
        churn.wait_for_attempts()?;
        // The clients of a frozen load balancer stall, so do not wait for them.
        let resumed = if fault == Fault::Pause { None } else { Some(self.wait_for_answers()?) };
        thread::sleep((began.1 + FAULT_LENGTH).saturating_duration_since(Instant::now()));
        let until = Instant::now();
        fault.end(self.cluster, None, victim, &[])?;
        let lasted = begin.elapsed();
        let attached = churn.finish(began, until).with_context(|| format!("{fault}: {victim}"))?;
        let changed = if fault.ends_process() { &[victim][..] } else { &[] };
        let recovery = self.settle(changed)?;
        self.report_fault(
            &format!("{fault}: {victim}"),
            lasted,
            resumed.unwrap_or(lasted),
            recovery,
        );
        self.steps.note(&attached);
        Ok(())
    }

    /// Kills the service in front of the load balancers. Its clients must reconnect, and direct
    /// clients of the load balancers must be unaffected.
    pub(super) fn front_kill(&mut self) -> anyhow::Result<()> {
        let begin = Instant::now();
        self.cluster.target(FRONT).expect_stop();
        self.cluster.run_docker("kill", FRONT)?;
        self.loads[1].wait_for_answers(ANSWERS).map_err(|failure| anyhow!(failure))?;
        let resumed = begin.elapsed();
        self.cluster.run_docker("start", FRONT)?;
        let lasted = begin.elapsed();
        let recovery = self.settle(&[FRONT])?;
        self.report_fault(&format!("kill: {FRONT}"), lasted, resumed, recovery);
        Ok(())
    }
}
