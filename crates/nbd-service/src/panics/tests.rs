//! A panic anywhere in a service ends it.
//!
//! Each test runs itself again in a child process, because the tested behaviour ends the process.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::panics::{self, PanicWatch, contained, inherited};
use crate::{LogFormat, program};

/// Set in the child process.
const CHILD: &str = "CINDERBLOCK_TEST_CHILD";

/// A generous timeout for the child to exit.
const DEADLINE: Duration = Duration::from_secs(20);

/// Exit code of a child that was not ended by a panic.
const SURVIVED: i32 = 7;

/// Runs `body` in a child process and returns the exit code. `test` names the calling test.
fn exit_code(test: &str, body: impl FnOnce()) -> i32 {
    if std::env::var_os(CHILD).is_some() {
        body();
        std::process::exit(SURVIVED);
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("panics::tests::{test}"), "--nocapture"]).env(CHILD, "1");
    // On a busy machine, resolving a backtrace takes longer than the child stays up.
    command.env("RUST_BACKTRACE", "0");
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code().unwrap();
        }
        if started.elapsed() > DEADLINE {
            child.kill().unwrap();
            child.wait().unwrap();
            panic!("the process goes on after a panic");
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// Runs a service that calls `work` and then stays up for 2 s.
fn serve(work: impl FnOnce()) {
    let served = program::run(LogFormat::Text, |_| async {
        work();
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    });
    served.map_err(|failure| failure.line()).unwrap();
}

#[test]
fn a_panic_in_a_helper_task_ends_the_process() {
    let code = exit_code("a_panic_in_a_helper_task_ends_the_process", || {
        serve(|| drop(tokio::spawn(async { panic!("deliberate panic") })));
    });
    assert_eq!(code, 1);
}

#[test]
fn a_panic_in_a_thread_ends_the_process() {
    let code = exit_code("a_panic_in_a_thread_ends_the_process", || {
        serve(|| drop(thread::spawn(|| panic!("deliberate panic"))));
    });
    assert_eq!(code, 1);
}

#[test]
fn a_panic_that_is_handled_ends_nothing() {
    let code = exit_code("a_panic_that_is_handled_ends_nothing", || {
        serve(|| drop(tokio::spawn(contained(async { panic!("deliberate panic") }))));
    });
    assert_eq!(code, SURVIVED);
}

#[test]
fn only_the_service_that_panicked_ends_of_several_in_a_process() {
    let code = exit_code("only_the_service_that_panicked_ends_of_several_in_a_process", || {
        panics::install();
        let services = [PanicWatch::default(), PanicWatch::default()];
        let runtimes = services.clone().map(|watch| {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder.worker_threads(1).enable_all().on_thread_start(move || watch.enter());
            builder.build().unwrap()
        });
        // Panic on a thread that a task of the service started.
        runtimes[0].spawn(async {
            drop(thread::spawn(inherited(|| panic!("deliberate panic"))));
        });
        let has_panicked = |at: usize| {
            let wait = async { tokio::time::timeout(DEADLINE / 20, services[at].wait()).await };
            runtimes[1].block_on(wait).is_ok()
        };
        if !has_panicked(0) || has_panicked(1) {
            std::process::exit(2);
        }
    });
    assert_eq!(code, SURVIVED);
}
