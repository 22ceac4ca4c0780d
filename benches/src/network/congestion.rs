//! What a small writer notices of a full link, and of lost packets.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nbd_testkit::NbdClient;

use super::{Bench, Place, VOLUME_BYTES};
use crate::bounds::Bound;
use crate::fio::{Job, REPEAT};
use crate::hosts::{Link, Site};
use crate::server::SINGLE_WRITER;
use crate::side_by_side::in_turn;
use crate::spread::Spread;
use crate::wiped::term;
use crate::writes::{Span, Writes};

/// The export name of the small writer, which has its own volume.
const SMALL_WRITER: &str = "small@single:00000000000000000000000000000002";

/// The time in which fio starts and the stream fills the queues.
const START_SECONDS: u32 = 2;

/// The small writer runs alone for this time, so that each stream starts on idle links.
const ALONE: Duration = Duration::from_secs(1);

impl Bench<'_> {
    pub(super) fn stream(&self, place: Place) -> Result<()> {
        let (depth, seconds) = (self.args.stream_depth, self.args.seconds.unwrap_or(8));
        let seconds = START_SECONDS + seconds;
        let job = Job { name: "stream", rw: "write", block_kib: 1024, depth, seconds };
        let figures = in_turn(self.args.rounds, &self.sites, |site| {
            let (client, balancer) = place.hosts(site.cluster.wait_leader());
            let target = site.target(balancer, SINGLE_WRITER)?;
            let writer = self.small_writer(site, place)?;
            let ((began, stream), writes) = Writes::timed(vec![writer], |_| {
                sleep(ALONE);
                (Instant::now(), self.hosts.on(client, || target.run(&job, VOLUME_BYTES, &REPEAT)))
            })?;
            let rate = job.rate(&stream?);
            let after = |seconds: u32| began + Duration::from_secs(seconds.into());
            let start = waits_ms(&writes[0], &(began..after(START_SECONDS)))?;
            let later = waits_ms(&writes[0], &(after(START_SECONDS)..after(seconds)))?;
            let joining = self.join_stream(site, place, job)?;
            let longest = start.max.max(later.max).max(joining);
            Ok([rate, later.median, start.max, later.max, joining, longest / later.median])
        })?;
        let rows = [
            ("stream, MiB/s", None),
            ("median wait beside the stream, ms", None),
            ("longest wait while the stream starts, ms", None),
            ("longest wait afterwards, ms", None),
            ("longest wait of a writer that joins a stream, ms", None),
            ("longest wait against the median", Some(Bound::AtMost(4.0))),
        ];
        for ((what, bound), values) in rows.into_iter().zip(figures) {
            self.table.print(&format!("{}: {what}", place.describe()), &values, bound);
        }
        Ok(())
    }

    /// The longest wait in milliseconds of a writer that starts after the stream. A stream that has
    /// been alone can have much more data in the queues.
    fn join_stream(&self, site: &Site, place: Place, job: Job) -> Result<f64> {
        let job = Job { seconds: 2 * START_SECONDS, ..job };
        let (client, balancer) = place.hosts(site.cluster.wait_leader());
        let target = site.target(balancer, SINGLE_WRITER)?;
        let writer = self.small_writer(site, place)?;
        let stream = self.hosts.on(client, || target.start(&job, VOLUME_BYTES, &REPEAT))?;
        sleep(Duration::from_secs(START_SECONDS.into()));
        let joined = Instant::now();
        let (finished, writes) = Writes::timed(vec![writer], |_| stream.finish(&job))?;
        finished?;
        Ok(waits_ms(&writes[0], &(joined..Instant::now()))?.max)
    }

    pub(super) fn loss(&self) -> Result<()> {
        let (percent, seconds) = (self.args.loss_percent, self.args.seconds.unwrap_or(30));
        let [elections, rates] = in_turn(1, &self.sites, |site| {
            let writer = self.small_writer(site, Place::Leader)?;
            let before = term(&site.cluster)?;
            self.shaper.set(Link { loss: f64::from(percent) / 100.0, ..self.args.link() });
            let wait = || sleep(Duration::from_secs(seconds.into()));
            let (count, _) = Writes::beside(vec![writer], |writes| writes.during(wait))?;
            self.shaper.set(self.args.link());
            Ok([term(&site.cluster)? - before, count as f64 / f64::from(seconds)])
        })?;
        let what = format!("{percent} % loss: elections in {seconds} s");
        self.table.print(&what, &elections, Some(Bound::AtMost(0.0)));
        self.table.print(&format!("{percent} % loss: small writes a second"), &rates, None);
        Ok(())
    }

    fn small_writer(&self, site: &Site, place: Place) -> Result<NbdClient> {
        let (client, balancer) = place.hosts(site.cluster.wait_leader());
        self.hosts.on(client, || Ok(site.balancers[balancer].connect(SMALL_WRITER)?))
    }
}

/// The whole waits of the writes that overlap `period`.
fn waits_ms(writes: &[Span], period: &Span) -> Result<Spread> {
    let within = writes.iter().filter(|it| it.end > period.start && it.start < period.end);
    let waits = within.map(|it| (it.end - it.start).as_secs_f64() * 1e3);
    Spread::of(waits.collect()).context("the small writer sent nothing beside the stream")
}
