//! A node with TLS, as `openssl` and `curl` see it. The certificates are those of `raft-cli certs`.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, ensure};
use tempfile::TempDir;
use xtask::local::CliOutput;
use xtask_process::{Signal, hermetic_command, signal};

use crate::harness::{ELECTION_TIMEOUT, TestCluster, binaries, eventually, prepared_with};

/// A cluster of one node with TLS, and its certificates.
struct TlsCluster {
    cluster: TestCluster,
    certificates: TempDir,
}

/// Runs `raft-cli certs`.
pub(crate) fn run_certs_command(certificates: &Path, arguments: &[&str]) {
    let mut certs = hermetic_command(binaries().client);
    certs
        .arg("certs")
        .args(arguments)
        .arg("--dir")
        .arg(certificates);
    let output = certs.output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

impl TlsCluster {
    /// The certificate of the node is old, and expires in five days.
    fn start() -> TlsCluster {
        let certificates = tempfile::tempdir().unwrap();
        run_certs_command(certificates.path(), &["ca"]);
        run_certs_command(certificates.path(), &["node", "1"]);
        run_certs_command(certificates.path(), &["client", "admin"]);

        let mut backdate = hermetic_command("sh");
        backdate.args(["-c", include_str!("../../src/package/test/backdate.sh")]);
        backdate.env("certs", certificates.path());
        let output = backdate.envs([("name", "node-1"), ("days", "5")]).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");

        let own = certificates.path().join("node-1");
        let mut cluster =
            prepared_with(1, ELECTION_TIMEOUT, &[("--tls-dir", own.to_str().unwrap())]);
        cluster.start_all().unwrap();
        let secured = TlsCluster {
            cluster,
            certificates,
        };
        let ready = || secured.cli(&["put", "a", "1"]).success();
        eventually("a leader", ready);
        secured
    }

    /// Runs `raft-cli` as the user admin.
    fn cli(&self, arguments: &[&str]) -> CliOutput {
        let mut command = self
            .cluster
            .client()
            .with_timeout(ELECTION_TIMEOUT * 8)
            .command();
        command.env("RAFT_TLS_DIR", self.certificates.path().join("admin"));
        let output = command.args(arguments).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        CliOutput {
            status: output.status.code(),
            stdout: text(output.stdout),
            stderr: text(output.stderr),
        }
    }

    /// Runs a program in the directory of the certificates. `ADDRESS` and `PORT` are those of the
    /// node. Returns whether it succeeded, and its output.
    fn run(&self, line: &str) -> (bool, String) {
        let address = self.cluster.endpoint(1);
        let port = address.rsplit(':').next().unwrap();
        let line = line.replace("ADDRESS", &address).replace("PORT", port);
        let mut words = line.split(' ');
        let mut command = hermetic_command(words.next().unwrap());
        command.args(words).current_dir(&self.certificates);
        let output = command.stdin(Stdio::null()).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.success(), text)
    }
}

#[test]
#[ignore = "needs curl, openssl"]
fn openssl_curl_and_raft_cli_check_the_certificate_of_a_node() {
    let node = TlsCluster::start();
    for (line, succeeds, part) in [
        (
            "s_client -tls1_3 -verify_hostname localhost",
            true,
            "Verification: OK",
        ),
        (
            "s_client -tls1_3 -verify_hostname 1.node.raft-kv.internal",
            true,
            "Verification: OK",
        ),
        (
            "s_client -tls1_3 -verify_hostname 2.node.raft-kv.internal",
            false,
            "hostname mismatch",
        ),
        ("s_client -tls1_2", true, "Verification: OK"),
        (
            "s_client -tls1_2 -cipher ECDHE-ECDSA-AES128-SHA",
            false,
            "alert handshake failure",
        ),
    ] {
        let line =
            format!("openssl {line} -connect ADDRESS -CAfile admin/ca.crt -verify_return_error");
        let (succeeded, text) = node.run(&line);
        assert_eq!(succeeded, succeeds, "{line}: {text}");
        assert!(text.contains(part), "{line}: {text}");
    }
    let admin = "--cert admin/tls.crt --key admin/tls.key";
    for (request, response) in [
        ("https://localhost:PORT/livez".to_owned(), "ok\n200"),
        ("https://localhost:PORT/metrics".to_owned(), "401"),
        (format!("{admin} https://localhost:PORT/metrics"), "200"),
        ("http://localhost:PORT/".to_owned(), "400"),
    ] {
        let line = format!("curl -sS --cacert admin/ca.crt -w %{{http_code}} {request}");
        let (succeeded, text) = node.run(&line);
        assert!(succeeded && text.ends_with(response), "{line}: {text}");
        assert_eq!(
            text.contains("TLS only"),
            response == "400",
            "{line}: {text}"
        );
    }

    // The operator expects node 2 at the address of node 1. Both sides report the names.
    let address = node.cluster.endpoint(1).replace("127.0.0.1", "localhost");
    let response = node.cli(&["member", "add", "2", &address]);
    assert_ne!(response.status, Some(0), "{response:?}");
    let names = ["1.node.raft-kv.internal", "2.node.raft-kv.internal"];
    assert!(
        names.iter().all(|name| response.stderr.contains(name)),
        "{response:?}"
    );
    eventually("the log of the refusal", || {
        let log = node.cluster.journals(100);
        ensure!(names.iter().all(|name| log.contains(name)), "{log}");
        Ok(())
    });
}

#[test]
#[ignore = "needs curl, openssl"]
fn a_certificate_that_expires_soon_is_reported_until_it_is_renewed() {
    let mut node = TlsCluster::start();
    let health = node.cli(&["health"]);
    assert_eq!(health.status, Some(10), "{health:?}");
    let ends = "the certificate expires in 5 days";
    assert!(
        health.stderr.contains(&format!("node 1: {ends}")),
        "{health:?}"
    );
    assert!(node.cluster.journals(100).contains(ends));
    let status = node.cli(&["status", "--wide"]).stdout;
    assert!(
        status.contains("  5 days\n") && status.contains(ends),
        "{status}"
    );

    let metric = |node: &TlsCluster| -> u64 {
        let (_, text) = node.run(
            "curl -sS --cacert admin/ca.crt --cert admin/tls.crt --key admin/tls.key https://ADDRESS/metrics",
        );
        let mut lines = text.lines();
        let line = lines.find_map(|line| line.strip_prefix("raft_kv_certificate_expiry_seconds "));
        line.unwrap_or_else(|| panic!("{text}")).parse().unwrap()
    };
    let before = metric(&node);
    run_certs_command(node.certificates.path(), &["node", "1"]);
    let pid = node.cluster.node(1).unwrap().pid().unwrap();
    signal(pid, Signal::HUP).unwrap();
    // The metrics may be a second old.
    eventually("the new certificate", || -> Result<()> {
        ensure!(node.cli(&["health"]).status == Some(0));
        ensure!((metric(&node) - before) / 86_400 == 360);
        Ok(())
    });
    let status = node.cli(&["status", "--wide"]).stdout;
    assert!(status.contains("  365 days\n"), "{status}");

    // A new certificate with a short lifetime is no problem.
    run_certs_command(node.certificates.path(), &["node", "1", "--days", "3"]);
    signal(pid, Signal::HUP).unwrap();
    eventually("the short certificate", || -> Result<()> {
        ensure!(metric(&node) < before);
        Ok(())
    });
    assert_eq!(node.cli(&["health"]).status, Some(0));
}
