//! Runs Schemathesis, which generates valid and invalid requests from a server's OpenAPI document
//! and checks the responses against it.

use std::net::SocketAddr;
use std::process::Command;

use crate::tools;

/// The enabled checks. `missing_required_header` and `ignored_auth` do not apply without tokens.
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
                      response_headers_conformance,response_schema_conformance,\
                      negative_data_rejection,unsupported_method";

/// Runs Schemathesis against a server, with additional arguments. Skips the test if Schemathesis is
/// not installed.
///
/// # Panics
/// If a check fails. The message contains the output of Schemathesis.
pub fn run(server: SocketAddr, arguments: &[&str]) {
    let Some(program) = tools::python_tool("schemathesis") else {
        tools::skip(file!(), "needs schemathesis: cargo xtask test installs it");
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
