//! Runs Schemathesis, which generates valid and invalid requests from a server's OpenAPI document
//! and checks the responses against it.

use std::net::SocketAddr;
use std::process::Command;
use std::{env, thread};

use crate::tools;

/// The enabled checks. `missing_required_header` and `ignored_auth` do not apply without tokens.
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
                      response_headers_conformance,response_schema_conformance,\
                      negative_data_rejection,unsupported_method";

/// Set in the process that [`isolated`] starts.
const ISOLATED: &str = "CINDERBLOCK_ISOLATED";

/// Starts the calling test again in a network namespace with only loopback, and runs `test` there.
/// Generated requests name hosts, and the services would connect to them.
///
/// # Panics
/// If `test` fails.
pub fn isolated(test: impl FnOnce()) {
    if env::var_os(ISOLATED).is_some() {
        return test();
    }
    let Some(ip) = tools::tool("ip") else { return tools::skip(file!(), "needs ip") };
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "sh", "-c"]);
        command.arg(r#""$0" link set lo up && exec "$@""#).arg(&ip).env(ISOLATED, "1");
        command
    };
    if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
        return tools::skip(file!(), "needs unshare and user namespaces");
    }
    let (program, thread) = (env::current_exe().expect("locate this test"), thread::current());
    let name = thread.name().expect("the thread has the name of its test");
    let output = unshare().arg(program).args(["--exact", name]).output().expect("run unshare");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && printed.contains("ok. 1 passed"), "{printed}");
}

/// Runs Schemathesis against a server, with additional arguments. Skips the test if Schemathesis is
/// not installed.
///
/// # Panics
/// Outside [`isolated`], or if a check fails. The message contains the output of Schemathesis.
pub fn run(server: SocketAddr, arguments: &[&str]) {
    assert!(env::var_os(ISOLATED).is_some(), "call this within `isolated`");
    let Some(program) = tools::python_tool("schemathesis") else {
        tools::skip(file!(), "needs schemathesis: cargo xtask test --long installs it");
        return;
    };
    let directory = tempfile::tempdir().expect("create a directory for schemathesis");
    let mut command = Command::new(program);
    command.current_dir(directory.path());
    command.args(["run", &format!("http://{server}/openapi.json"), "--seed", "1"]);
    command.args(["--checks", CHECKS, "--phases", "examples,coverage,fuzzing", "--workers", "1"]);
    command.args(["--generation-database", "none", "--no-color"]).args(arguments);
    let output = command.output().expect("run schemathesis");
    let (stdout, stderr) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}\n{stderr}");
}
