//! `raft-cli certs`, with `openssl` as an independent verifier.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use raft_kv::{NodeConfig, Server};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use xtask_process::hermetic_command;
use xtask_testing::certificates::Authority;
use xtask_testing::free_ports::port;

use crate::common::{
    CliOutput, SHORT_TIMEOUT, cli_command, quoted_binary_path, run_with_input, split_words,
};

/// A directory in which certificates are created.
struct Certificates(TempDir);

impl Certificates {
    /// Creates a directory that has a CA.
    fn new() -> Certificates {
        let new = Certificates(tempfile::tempdir().unwrap());
        new.run_successfully(&["ca"]);
        new
    }

    fn run(&self, arguments: &[&str]) -> CliOutput {
        let mut certs = cli_command();
        run_with_input(certs.arg("certs").args(arguments).current_dir(&self.0), "")
    }

    /// Runs a command that must succeed. Returns its output.
    fn run_successfully(&self, arguments: &[&str]) -> String {
        let result = self.run(arguments);
        assert_eq!(
            (result.status, result.stderr.as_str()),
            (0, ""),
            "{arguments:?}"
        );
        result.stdout
    }

    fn show(&self, arguments: &[&str]) -> Vec<Value> {
        let result = self.run(&[&["-o", "json", "show"], arguments].concat());
        result.json_lines()[0]["certificates"]
            .as_array()
            .unwrap()
            .clone()
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join("certs").join(file)).unwrap()
    }

    fn file_mode(&self, path: &str) -> u32 {
        let path = self.0.path().join(path);
        path.metadata().unwrap().permissions().mode() & 0o7777
    }

    /// Runs `openssl`. Returns whether it succeeded, and its output.
    fn openssl(&self, arguments: &str) -> (bool, String) {
        let output = hermetic_command("openssl")
            .args(arguments.split(' '))
            .current_dir(&self.0)
            .output()
            .expect("the tests need openssl");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.success(), text)
    }
}

/// Acceptance test 1 of the certificates. Uses strict X.509 checks, as Python and others do.
#[test]
#[ignore = "needs openssl"]
fn openssl_accepts_every_certificate() {
    let certificates = Certificates::new();
    certificates.run_successfully(&split_words("node 1 2 --host kv.example --host 10.0.0.1"));
    certificates.run_successfully(&["node", "*"]);
    certificates.run_successfully(&["client", "admin", "web"]);
    let verify = |options: &str, directory: &str| {
        let path = format!("certs/{directory}");
        certificates.openssl(&format!(
            "verify -x509_strict {options} -CAfile {path}/ca.crt {path}/tls.crt"
        ))
    };
    let mut subjects = BTreeSet::new();
    for directory in ["node-1", "node-2", "node-any", "admin", "web"] {
        let (accepted, text) = verify("-purpose sslclient", directory);
        assert!(accepted, "{directory}: {text}");
        let is_node = directory.starts_with("node");
        let (accepted, text) = verify("-purpose sslserver", directory);
        assert_eq!(accepted, is_node, "{directory}: {text}");
        let file = format!("certs/{directory}/tls.crt");
        subjects.insert(
            certificates
                .openssl(&format!("x509 -noout -subject -in {file}"))
                .1,
        );
        assert_eq!(certificates.file_mode(&format!("certs/{directory}")), 0o700);
        assert_eq!(
            certificates.file_mode(&format!("certs/{directory}/tls.key")),
            0o600
        );
    }
    assert_eq!(subjects.len(), 5, "{subjects:?}");
    assert_eq!(certificates.file_mode("certs/ca"), 0o700);
    assert_eq!(certificates.file_mode("certs/ca/ca.key"), 0o600);

    for (directory, name, is_valid) in [
        ("node-1", "1.node.raft-kv.internal", true),
        ("node-1", "node.raft-kv.internal", true),
        ("node-1", "2.node.raft-kv.internal", false),
        ("node-1", "localhost", true),
        ("node-1", "kv.example", true),
        ("node-1", "other.example", false),
        ("node-any", "1.node.raft-kv.internal", true),
        ("node-any", "node.raft-kv.internal", true),
        ("web", "web.user.raft-kv.internal", true),
        ("web", "admin.user.raft-kv.internal", false),
        ("web", "node.raft-kv.internal", false),
    ] {
        let (accepted, text) = verify(&format!("-verify_hostname {name}"), directory);
        assert_eq!(accepted, is_valid, "{directory} as {name}: {text}");
    }
    assert!(verify("-verify_ip 10.0.0.1", "node-2").0);
}

#[test]
#[ignore = "needs openssl"]
fn certs_renews_a_node_certificate_but_never_overwrites_the_ca() {
    let certificates = Certificates::new();
    certificates.run_successfully(&["node", "1", "--host", "kv.example"]);
    let old = ["tls.crt", "tls.key"].map(|name| certificates.read(&format!("node-1/{name}")));
    certificates.run_successfully(&["node", "1"]);
    let new = ["tls.crt", "tls.key"].map(|name| certificates.read(&format!("node-1/{name}")));
    assert!(old[0] != new[0] && old[1] != new[1]);
    let hosts = &certificates.show(&["certs/node-1/tls.crt"])[0]["hosts"];
    assert_eq!(
        hosts.to_string(),
        r#"["localhost","127.0.0.1","::1","kv.example"]"#
    );
    let files = fs::read_dir(certificates.0.path().join("certs/node-1")).unwrap();
    assert_eq!(files.count(), 3);

    let ca = certificates.read("ca/ca.key");
    let result = certificates.run(&["ca"]);
    result
        .assert_fails_with(2)
        .assert_stderr_has("certs/ca/ca.key already exists");
    assert_eq!(certificates.read("ca/ca.key"), ca);

    // During a CA rotation, `ca.crt` has both CAs, and the new CA signs.
    let certs_dir = certificates.0.path().join("certs");
    fs::rename(certs_dir.join("ca"), certs_dir.join("old")).unwrap();
    certificates.run_successfully(&["ca"]);
    let both = certificates.read("ca/ca.crt") + &certificates.read("old/ca.crt");
    fs::write(certs_dir.join("ca/ca.crt"), &both).unwrap();
    certificates.run_successfully(&["node", "1"]);
    assert_eq!(certificates.read("node-1/ca.crt"), both);
    for (ca, accepted) in [("ca", true), ("old", false)] {
        let verify = format!("verify -CAfile certs/{ca}/ca.crt certs/node-1/tls.crt");
        assert_eq!(certificates.openssl(&verify).0, accepted, "{ca}");
    }
    fs::write(certs_dir.join("ca/ca.crt"), certificates.read("old/ca.crt")).unwrap();
    let result = certificates.run(&["node", "1"]);
    result
        .assert_exit_code(1)
        .assert_stderr_has("does not belong to the CA");
}

#[test]
#[ignore = "needs openssl"]
fn certs_show_reports_expiry_dates() {
    let certificates = Certificates::new();
    let result = certificates.run(&["client", "web", "--days", "31"]);
    assert!(
        result
            .stdout
            .starts_with("FILE               FOR       EXPIRES"),
        "{}",
        result.stdout
    );
    certificates.run_successfully(&["node", "1", "--days", "36500"]);
    assert_eq!(certificates.run(&["show"]).status, 0);
    certificates.run_successfully(&["client", "admin", "--days", "30"]);
    assert_eq!(certificates.run(&["show"]).status, 0, "it is new");

    // This certificate was issued years ago, and expires soon.
    let home = tempfile::tempdir().unwrap();
    let mut authority = Authority::new(home.path());
    authority.lifetime = Some(Duration::from_secs(20 * 86_400));
    let old = authority.user("old");
    let result = certificates.run(&["show", old.to_str().unwrap()]);
    result
        .assert_exit_code(10)
        .assert_stderr_has("old/tls.crt expires in 20 days\n");

    // Certificates from other tools, with both time formats of X.509.
    for (name, days) in [("short", 1), ("long", 20_000)] {
        let (is_created, text) = certificates.openssl(&format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=admin -days {days} -keyout {name}.key -out {name}.crt"
        ));
        assert!(is_created, "{text}");
    }
    let listed = certificates.show(&["certs", "short.crt", "long.crt"]);
    let cells = |field: &str| -> Vec<String> {
        let cells = listed.iter().map(|row| row[field].to_string());
        cells
            .map(|cell| cell.trim_matches('"').to_owned())
            .collect()
    };
    let owners = ["CA", "user admin", "node 1", "user web", "CA", "CA"];
    assert_eq!(cells("for"), owners);
    // A certificate does not outlive its CA.
    assert_eq!(cells("days"), ["3650", "30", "3650", "31", "1", "20000"]);
    for (file, expiry) in cells("file").iter().zip(cells("expires")) {
        let (_, text) = certificates.openssl(&format!(
            "x509 -noout -enddate -dateopt iso_8601 -in {file}"
        ));
        assert_eq!(
            text.trim(),
            format!("notAfter={}", expiry.replace('T', " ")),
            "{file}"
        );
    }
}

#[test]
fn certs_explains_invalid_files_and_names() {
    let certificates = Certificates(tempfile::tempdir().unwrap());
    let fails = |arguments: &[&str], status: i32, message: &str| {
        certificates
            .run(arguments)
            .assert_fails_with(status)
            .assert_stderr_has(message);
    };
    fails(
        &["node", "1"],
        3,
        "there is no certs/ca/ca.crt\nhint: name your cluster's directory with --dir",
    );
    fails(&["show"], 3, "cannot read certs: No such file");
    certificates.run_successfully(&["ca"]);
    fails(&["node", "0"], 2, "the id of a node");
    fails(&["node", "1", "--host", "kv1:7101"], 2, "without a port");
    fails(
        &["node", "1", "--host", "admin.user.raft-kv.internal"],
        2,
        "are reserved",
    );
    fails(&["client", "Web"], 2, "letters from a to z");
    fails(&["client", "../web"], 2, "letters from a to z");
    fails(&["client", "ca"], 2, "the CA and the nodes use");
    fails(
        &["show", "certs/ca/ca.key"],
        1,
        "certs/ca/ca.key: this is not a certificate",
    );
    fails(
        &["show", "/dev/zero"],
        1,
        "/dev/zero: the file is too large",
    );
    fs::write(certificates.0.path().join("certs/ca/ca.key"), "x").unwrap();
    fails(
        &["node", "1"],
        1,
        "certs/ca/ca.key: this is not a private key",
    );
}

/// `bench` creates its own clients, and the command of `lock` may change its directory. Both must
/// still find the certificates.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn bench_and_commands_run_under_a_lock_inherit_the_tls_credentials() {
    let certificates = Certificates::new();
    certificates.run_successfully(&["node", "1"]);
    certificates.run_successfully(&["client", "web"]);
    certificates.run_successfully(&["client", "admin"]);
    let home = certificates.0.path();
    let address = format!("127.0.0.1:{}", port());
    let mut config = NodeConfig::new(1, home.join("data"), [(1, address.clone())]);
    config.tls_dir = Some(home.join("certs/node-1"));
    let runtime = Runtime::new().unwrap();
    let server = runtime.block_on(Server::start(config)).unwrap();

    let cli = |arguments: &[&str]| {
        let mut cli = cli_command();
        cli.args(["--endpoints", &address])
            .env("RAFT_TIMEOUT", "30s");
        run_with_input(cli.args(arguments).current_dir(home), "")
    };
    let admin = ["--tls-dir", "certs/admin"];
    for user in ["web", "batch"] {
        let add = ["user", "add", user, "--allow", "rw:*"];
        cli(&[&admin[..], &add].concat()).assert_exit_code(0);
    }

    let binary = quoted_binary_path();
    let script = format!("cd / && {binary} put a 1 && {binary} get a");
    let web = ["--tls-dir", "certs/web"];
    for hold in [&["lock", "l"][..], &["elect", "e", "v"]] {
        let result = cli(&[&web, hold, &["--", "sh", "-c", &script]].concat());
        assert!(
            result.status == 0 && result.stdout.ends_with("\n1\n"),
            "{hold:?}: {result:?}"
        );
    }
    let bench = ["bench", "--seconds", "1", "--warm-up", "0", "--keys", "9"];
    cli(&[&web[..], &bench].concat()).assert_exit_code(0);

    let token = cli(&[&admin[..], &["user", "token", "batch"]].concat());
    let valid = home.join("valid");
    let invalid = home.join("invalid");
    fs::write(&valid, token.stdout).unwrap();
    fs::write(&invalid, format!("rkv_batch_{}", "x".repeat(43))).unwrap();
    for file in [&valid, &invalid] {
        fs::set_permissions(file, fs::Permissions::from_mode(0o600)).unwrap();
    }
    let by_token = ["--tls-dir", "certs/ca", "--token-file"];
    let result = cli(&[&by_token, &["valid"][..], &bench].concat());
    result.assert_exit_code(0);
    let result = cli(&[
        &by_token,
        &["invalid", "--timeout", SHORT_TIMEOUT, "get", "a"][..],
    ]
    .concat());
    result
        .assert_exit_code(9)
        .assert_stderr_has("hint: use --tls-dir with the certificate of a user");

    let result = cli(&["--timeout", SHORT_TIMEOUT, "get", "a"]);
    result
        .assert_exit_code(6)
        .assert_stderr_has("hint: if the cluster uses TLS");
    let result = cli(&["--tls-dir", "certs/ca", "get", "a"]);
    result
        .assert_exit_code(2)
        .assert_stderr_has("certs/ca has no tls.crt");
    server.stop();
    runtime.block_on(server.ended());
}
