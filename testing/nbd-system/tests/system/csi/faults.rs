//! Outages of the cluster, and kills of the controller.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering::SeqCst};
use std::thread;

use nbd_csi::v1::ListSnapshotsRequest;
use nbd_csi::v1::volume_capability::access_mode::Mode;
use nbd_testkit::name_in_shard;
use nbd_testkit::process::{Signal, send_signal};
use tonic::{Code, Result};

use super::driver::{Driver, MIB, Site, assert_refused, claim, clone_of, map};
use super::groups::ids;

#[test]
fn an_outage_is_never_not_found() {
    let mut site = Site::start();
    let driver = site.driver();
    site.cluster.at_mut(1).kill_9();
    let lost = |prefix| name_in_shard(prefix, 1, 2);
    let snapshot = |prefix| format!("{}@monday", lost(prefix));
    let by_id = || ListSnapshotsRequest { snapshot_id: snapshot("a"), ..Default::default() };
    let calls: [&(dyn Fn() -> Result<()> + Sync); 8] = [
        &|| driver.delete(&lost("b")),
        &|| driver.delete_snapshot(&snapshot("c")),
        &|| driver.expand(&lost("d"), MIB).map(drop),
        &|| driver.snapshot(&lost("e"), "monday").map(drop),
        &|| driver.create(&clone_of(&snapshot("f"), claim("pvc", 0))).map(drop),
        &|| driver.list(by_id()).map(drop),
        &|| driver.list(ListSnapshotsRequest::default()).map(drop),
        &|| driver.stage(&lost("g"), Mode::SingleNodeWriter),
    ];
    thread::scope(|scope| {
        for call in calls {
            scope.spawn(move || assert_refused(call(), Code::Unavailable, ""));
        }
    });
    site.control.kill_9();
    assert_refused(driver.delete("any"), Code::Unavailable, "no ");
}

#[test]
fn a_busy_volume_refuses_other_calls_and_a_proxy_cannot_deny_it() {
    let (site, proxy) = (Site::start(), TcpListener::bind("127.0.0.1:0").unwrap());
    let driver = site.driver_at(proxy.local_addr().unwrap().port());
    thread::scope(|scope| {
        let first = scope.spawn(|| driver.delete("pvc"));
        let (mut waiting, _) = proxy.accept().unwrap();
        assert_refused(driver.expand("pvc", MIB), Code::Aborted, "another call");
        waiting.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").unwrap();
        assert_refused(first.join().unwrap(), Code::Unavailable, "404");
    });
}

/// Starts a proxy before the control API, and returns its port. It asks `passes` before each
/// response, and drops the response if that says no.
pub(super) fn proxy(
    api: (&'static str, u16),
    passes: impl Fn() -> bool + Send + Sync + 'static,
) -> u16 {
    let (listener, passes) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(passes));
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for driver in listener.incoming().flatten() {
            let passes = Arc::clone(&passes);
            thread::spawn(move || forward(&driver, &TcpStream::connect(api)?, &*passes));
        }
    });
    port
}

fn forward(
    mut driver: &TcpStream,
    mut api: &TcpStream,
    passes: &dyn Fn() -> bool,
) -> io::Result<()> {
    api.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(move || (io::copy(&mut driver, &mut api), api.shutdown(Shutdown::Both)));
        let mut buffer = [0; 4096];
        while let length @ 1.. = api.read(&mut buffer)? {
            if buffer.starts_with(b"HTTP/") && !passes() {
                return Ok(());
            }
            driver.write_all(&buffer[..length])?;
        }
        driver.shutdown(Shutdown::Both)
    })
}

/// Kills the driver instead of passing on a chosen response.
#[derive(Default)]
struct Trap {
    pid: AtomicU32,
    responses_left: AtomicI32,
}

impl Trap {
    fn listen(self: Arc<Self>, api: (&'static str, u16)) -> u16 {
        proxy(api, move || {
            let passes = self.responses_left.fetch_sub(1, SeqCst) != 0;
            if !passes {
                send_signal(self.pid.load(SeqCst), Signal::KILL);
            }
            passes
        })
    }

    /// Kills the driver after `step` responses, and repeats the call. Also returns whether it did.
    fn interrupt<T>(
        &self,
        step: i32,
        driver: &mut Driver,
        restart: impl Fn() -> Driver,
        call: impl Fn(&Driver) -> Result<T>,
    ) -> (T, bool) {
        self.pid.store(driver.process.id(), SeqCst);
        self.responses_left.store(step, SeqCst);
        let mut result = call(driver);
        let was_killed = self.responses_left.load(SeqCst) < 0;
        if was_killed {
            driver.process.wait().unwrap();
            *driver = restart();
            result = call(driver);
        }
        (result.unwrap(), was_killed)
    }
}

#[test]
fn each_call_can_be_repeated_after_a_kill_at_each_step() {
    let (site, trap) = (Site::start(), Arc::new(Trap::default()));
    let port = Arc::clone(&trap).listen(site.control.http_address());
    let mut driver = site.driver_at(port);
    for step in 0.. {
        let mut kills = 0;
        let mut interrupt = |call: &dyn Fn(&Driver) -> Result<()>| {
            kills += u32::from(trap.interrupt(step, &mut driver, || site.driver_at(port), call).1);
        };
        let (volume, snapshot, clone) = ("kubernetes/a", "kubernetes/a@monday", "kubernetes/b");
        let mut restore = clone_of(snapshot, claim("b", 40 * MIB));
        restore.parameters = map(&[("iops", "500")]);
        interrupt(&|driver| driver.create(&claim("a", MIB)).map(drop));
        site.swap_byte(volume, 9);
        interrupt(&|driver| driver.expand(volume, 20 * MIB).map(drop));
        interrupt(&|driver| driver.modify(volume, &[("iops", "100")]));
        interrupt(&|driver| driver.snapshot(volume, "monday").map(drop));
        interrupt(&|driver| driver.delete(volume));
        assert_eq!(site.volume(volume)["size"], 4096);
        interrupt(&|driver| driver.create(&restore).map(drop));
        let restored = site.volume(clone);
        assert_eq!([&restored["size"], &restored["iops_limit"]], [40 * MIB, 500]);
        interrupt(&|driver| driver.delete_snapshot(snapshot));
        assert_eq!(site.swap_byte(clone, 0), 9);
        interrupt(&|driver| driver.delete(clone));
        assert!(site.names("volumes").is_empty(), "after step {step}");
        if kills == 0 {
            return assert!(step > 4, "a deletion has more steps than {step}");
        }
    }
}

#[test]
fn a_call_for_a_group_can_be_repeated_after_a_kill_at_each_step() {
    let (site, trap) = (Site::start(), Arc::new(Trap::default()));
    let port = Arc::clone(&trap).listen(site.control.http_address());
    let start = || site.driver_at(port);
    let mut driver = start();
    for step in 0.. {
        trap.responses_left.store(i32::MAX, SeqCst);
        let volumes = site.two_claims(&driver);
        let (group, _) =
            trap.interrupt(step, &mut driver, start, |it| it.take_group("monday", &volumes));
        let sizes = Vec::from_iter(group.snapshots.iter().map(|it| it.size_bytes));
        assert_eq!(sizes, [20_000_000, 30 * MIB], "after step {step}");
        trap.responses_left.store(i32::MAX, SeqCst);
        for volume in &volumes {
            driver.delete(volume).unwrap();
        }
        let (id, members) = ids(&group);
        let ((), was_killed) =
            trap.interrupt(step, &mut driver, start, |it| it.delete_group(&id, &members));
        assert!(site.names("volumes").is_empty(), "after step {step}");
        if !was_killed {
            return assert!(step > 8, "taking a group has more steps than {step}");
        }
    }
}
