//! The directory that `raft-cli init` writes, and the commands that change it later. The package's
//! tests start such directories on servers.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use raft_kv::{NodeConfig, Server};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use xtask_process::hermetic_command;
use xtask_testing::free_ports::port;

use crate::common::{CliOutput, quoted_binary_path, run_with_input};

const THREE_SERVERS: &str = "raft-cli init 10.0.0.1 10.0.0.2 10.0.0.3";

/// The working directory of an operator.
struct Operator(TempDir);

impl Operator {
    /// Runs `script` in a new directory.
    fn after(script: &str) -> Operator {
        let operator = Operator(tempfile::tempdir().unwrap());
        operator.succeeds(script);
        operator
    }

    fn run(&self, script: &str) -> CliOutput {
        let binary = quoted_binary_path();
        let script = format!("raft-cli() {{ {binary} --timeout 60s \"$@\"; }}; {script}");
        let mut bash = hermetic_command("bash");
        run_with_input(bash.args(["-ec", &script]).current_dir(&self.0), "")
    }

    #[track_caller]
    fn succeeds(&self, script: &str) -> String {
        self.run(script).assert_exit_code(0).stdout.clone()
    }

    /// Asserts that `script` fails with `message`, and changes no file.
    #[track_caller]
    fn fails_without_change(&self, script: &str, message: &str) {
        let before = self.files();
        let result = self.run(script);
        assert_ne!(result.assert_stderr_has(message).status, 0, "{script}");
        assert_eq!(self.files(), before, "{script}");
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.path().join(file)).unwrap()
    }

    /// The content of every file below `certs`. A directory has none.
    fn files(&self) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let found = self.succeeds("find . -path './certs*'");
        let with_content = |path| (PathBuf::from(path), fs::read(self.0.path().join(path)).ok());
        found.lines().map(with_content).collect()
    }

    /// The owner and the hosts of each certificate in `path`.
    fn identities(&self, path: &str) -> Vec<String> {
        let shown = self.run(&format!("raft-cli -o json certs show {path}"));
        let rows = shown.json_lines()[0]["certificates"]
            .as_array()
            .unwrap()
            .clone();
        let rows = rows.iter().filter(|row| row["for"] != "CA");
        rows.map(|row| format!("{} {}", row["for"], row["hosts"]))
            .collect()
    }

    fn trusts(&self, dir: &str, ca_file: &str) -> bool {
        self.read(&format!("certs/{dir}/ca.crt"))
            .contains(&self.read(ca_file))
    }
}

#[test]
fn init_writes_complete_directories_with_private_keys() {
    let operator =
        Operator::after("umask 0; raft-cli init KV1.example. 10.0.0.2:80,fd00::3 > steps");

    let endpoints = "kv1.example:7101,10.0.0.2:80,[fd00::3]:7101\n";
    for dir in ["admin", "monitor", "node-1", "node-3/backup"] {
        assert_eq!(operator.read(&format!("certs/{dir}/endpoints")), endpoints);
    }
    assert_eq!(
        operator.read("certs/node-2/bootstrap"),
        "1=kv1.example:7101,2=10.0.0.2:80,3=[fd00::3]:7101\n"
    );
    let settings = operator.read("certs/node-1/config.toml");
    for line in [
        "id = 1",
        "advertise = \"kv1.example:7101\"",
        "listen = \"[::]:7101\"",
    ] {
        assert!(settings.lines().any(|other| other == line), "{settings}");
    }
    let steps = operator.read("steps");
    assert!(
        steps.contains("certs/node-3 'root@[fd00::3]:'\n"),
        "{steps}"
    );

    for (path, content) in operator.files() {
        let mode = operator
            .0
            .path()
            .join(&path)
            .metadata()
            .unwrap()
            .permissions()
            .mode();
        let is_secret = content.is_none() || path.extension().is_some_and(|end| end == "key");
        assert_eq!(mode & if is_secret { 0o77 } else { 0o33 }, 0, "{path:?}");
    }
}

#[test]
fn hosts_may_be_a_list_with_a_final_comma() {
    let [list, words] = ["raft-cli init 10.0.0.1,10.0.0.2,10.0.0.3,", THREE_SERVERS]
        .map(|command| Operator::after(command).read("certs/admin/endpoints"));
    assert_eq!(list, words);
}

#[test]
fn failed_command_changes_no_file() {
    let operator = Operator::after("true");
    for (hosts, message) in [
        ("a b A:7101", "nodes 1 and 3 have the same address a:7101"),
        ("a a:7102 b", "a server runs only one"),
        ("a localhost", "cannot reach a node at 127.0.0.1:7101"),
        ("a root@b", "invalid host \"root@b\""),
        ("a http://u:secret@b", "invalid host \"***:***@b\""),
        ("--node 4 a", "there is no certs/ca/ca.crt"),
    ] {
        operator.fails_without_change(&format!("raft-cli init {hosts}"), message);
    }

    // The last directory cannot be created.
    operator.succeeds("mkdir certs; touch certs/monitor");
    operator.fails_without_change(THREE_SERVERS, "cannot write to certs/monitor");

    operator.succeeds(&format!("rm certs/monitor; {THREE_SERVERS}"));
    for (command, message) in [
        (THREE_SERVERS, "belongs to an existing cluster"),
        (
            "raft-cli init --node 4 10.0.0.2",
            "nodes 2 and 4 have the same address",
        ),
        ("raft-cli init --node 4 a b", "takes one HOST"),
        (
            "raft-cli certs renew --drop-ca certs/ca/ca.crt",
            "the CA that signs",
        ),
    ] {
        operator.fails_without_change(command, message);
    }
    operator.succeeds("echo x > certs/node-3/tls.crt");
    operator.fails_without_change(
        "raft-cli certs renew",
        "node-3/tls.crt: this is not a certificate",
    );
}

#[test]
fn mistyped_host_of_a_new_cluster_is_corrected_by_starting_over() {
    let operator = Operator::after("raft-cli init localhost:1 localhost:2 localhost:33");
    let advice = "delete all but the CA in certs";
    operator.fails_without_change("raft-cli init --node 3 localhost:3", advice);

    let corrected = "raft-cli init localhost:1 localhost:2 localhost:3";
    operator.fails_without_change(corrected, advice);
    operator.succeeds(&format!(
        "rm -r certs/{{node-*,admin,monitor}}; {corrected}"
    ));
}

#[test]
fn missing_directory_is_named_as_the_cause() {
    let status = "raft-cli --endpoints 127.0.0.1:1 --tls-dir certs/admin status";
    Operator::after("true").fails_without_change(status, "certs/admin does not exist");
}

#[test]
fn renewal_replaces_every_key_and_keeps_identities_and_added_cas() {
    let operator = Operator::after(&format!(
        "{THREE_SERVERS}; raft-cli certs client web; raft-cli certs node 2 --host lb.example
        raft-cli certs ca --dir company; cat company/ca/ca.crt >> certs/node-1/ca.crt"
    ));
    let identities = operator.identities("certs");
    assert_eq!(identities.len(), 9, "{identities:?}");
    let before = operator.files();

    operator.succeeds("raft-cli certs renew");

    assert_eq!(operator.identities("certs"), identities);
    let after = operator.files();
    assert!(after.keys().eq(before.keys()), "{:?}", after.keys());
    for (path, content) in &after {
        let is_renewed = path.file_stem().is_some_and(|stem| stem == "tls");
        assert_eq!(*content != before[path], is_renewed, "{path:?}");
    }

    operator.succeeds("raft-cli certs node 1; raft-cli init --node 4 10.0.0.4");
    for dir in ["node-1", "node-4"] {
        assert!(operator.trusts(dir, "company/ca/ca.crt"), "{dir}");
    }
}

#[test]
fn renewal_leaves_the_certificate_of_another_cluster_alone() {
    let operator = Operator::after(&format!(
        "{THREE_SERVERS}; raft-cli init --dir staging a b c; cp -r staging/admin certs/staging"
    ));

    operator
        .run("raft-cli certs renew")
        .assert_exit_code(0)
        .assert_stderr_has("certs/staging/tls.crt is not renewed");
    operator.succeeds("diff -r staging/admin certs/staging");
}

#[test]
fn only_the_named_or_replaced_ca_is_dropped() {
    let operator = Operator::after(&format!(
        "{THREE_SERVERS}; raft-cli certs ca --dir company; raft-cli certs ca --dir new
        cat company/ca/ca.crt >> certs/node-1/ca.crt
        mkdir certs/token; cp certs/ca/ca.crt certs/token; cp certs/ca/ca.crt old.crt
        tee -a $(find certs -name ca.crt) < new/ca/ca.crt
        cp new/ca/ca.key certs/ca; raft-cli certs renew"
    ));
    for is_dropped in [false, true] {
        for dir in ["ca", "token", "node-1", "node-1/backup"] {
            assert_eq!(operator.trusts(dir, "old.crt"), !is_dropped, "{dir}");
            assert!(operator.trusts(dir, "new/ca/ca.crt"), "{dir}");
        }
        operator.succeeds("raft-cli certs renew --drop-ca old.crt");
    }

    operator.succeeds("rm -r certs/ca; raft-cli certs ca; raft-cli certs node 1");
    assert!(!operator.trusts("node-1", "new/ca/ca.crt"));
    assert!(operator.trusts("node-1", "company/ca/ca.crt"));
}

#[test]
fn new_node_gets_the_settings_of_a_cluster_that_was_set_up_by_hand() {
    let operator = Operator::after(
        r#"raft-cli certs ca; raft-cli certs client admin
        for n in 1 2 3; do raft-cli certs node $n --host 10.0.0.$n --host lb.example; done
        printf '%s\n' 'id = 1' 'join = true' 'common_name_users = true' 'audit_log = "/audit"' \
          'cluster = "1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101"' > config.toml"#,
    );
    let replace = "raft-cli init --node 1 10.0.0.9";
    operator.fails_without_change(
        replace,
        "scp root@HOST:/etc/raft-kv/config.toml root@HOST:/etc/raft-kv/tls/ca.crt certs/node-1/",
    );
    operator.succeeds("cp config.toml certs/node-2");
    operator.fails_without_change(replace, "does not have `id = 2`");

    let steps = operator.succeeds(&format!(
        "mv certs/node-2/config.toml certs/node-1; {replace} 2>&1"
    ));
    assert!(steps.contains("user add backup"), "{steps}");
    assert!(steps.ends_with("member add 1 10.0.0.9:7101\n"), "{steps}");
    let steps = operator.succeeds("rm -r certs/node-2; raft-cli init --node 4 10.0.0.4");
    assert!(
        steps.ends_with("member add 4 10.0.0.4:7101 --voter\n"),
        "{steps}"
    );

    assert_eq!(
        operator
            .read("certs/node-4/config.toml")
            .split_once('\n')
            .unwrap()
            .1,
        "audit_log = \"/audit\"\nbootstrap_file = \"/var/lib/raft-kv/bootstrap\"\n\
        common_name_users = true\nid = 4\nlisten = \"10.0.0.4:7101\"\n"
    );
    assert_eq!(
        operator.read("certs/admin/endpoints"),
        "10.0.0.9:7101,10.0.0.3:7101,10.0.0.4:7101\n"
    );
    assert_eq!(
        operator.identities("certs/node-1 certs/node-4"),
        [
            r#""node 1" ["localhost","127.0.0.1","::1","lb.example","10.0.0.9"]"#,
            r#""node 4" ["localhost","127.0.0.1","::1","lb.example","10.0.0.4"]"#,
        ]
    );
}

#[test]
fn new_node_ends_the_right_to_bootstrap_and_updates_the_clients() {
    let operator = Operator::after(&format!(
        "{THREE_SERVERS}; raft-cli certs client web far; echo lb.example:7101 > certs/far/endpoints
        sed -i s/main}}/west}}/ certs/monitor/prometheus.yml; raft-cli init --node 3 10.0.0.4"
    ));

    assert_eq!(operator.succeeds("find certs -name bootstrap"), "");
    assert_eq!(operator.succeeds("grep -rlF 10.0.0.3 certs || true"), "");
    assert!(
        operator
            .read("certs/web/endpoints")
            .contains("10.0.0.4:7101")
    );
    assert_eq!(operator.read("certs/far/endpoints"), "lb.example:7101\n");
    let prometheus = operator.read("certs/monitor/prometheus.yml");
    assert!(
        prometheus.contains("\"10.0.0.4:7101\"]\n        labels: {cluster: west}"),
        "{prometheus}"
    );
}

#[test]
fn removed_node_leaves_the_endpoints_and_targets() {
    let operator = Operator::after(&format!(
        "{THREE_SERVERS}; raft-cli certs client web; raft-cli init --node 4 10.0.0.4
        rm -r certs/node-2; raft-cli init --update-endpoints"
    ));

    assert_eq!(operator.succeeds("grep -rlF 10.0.0.2 certs || true"), "");
    assert_eq!(
        operator.read("certs/web/endpoints"),
        "10.0.0.1:7101,10.0.0.3:7101,10.0.0.4:7101\n"
    );

    operator.succeeds("rm -r certs/node-*");
    operator.fails_without_change("raft-cli init --update-endpoints", "no node in certs");
}

/// Creates a company's root, and its intermediate CA in `certs/ca`.
fn company_ca_script(key: &str, extension: &str) -> String {
    format!(
        "mkdir -p certs/ca
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=root -keyout root.key -out root.crt \
          -addext keyUsage=keyCertSign
        openssl req -x509 -newkey {key} -nodes -subj /DC=com/DC=example/CN=issuing -days 20 \
          -CA root.crt -CAkey root.key -addext keyUsage=keyCertSign {extension} \
          -keyout certs/ca/ca.key -out certs/ca/ca.crt"
    )
}

#[test]
#[ignore = "needs openssl"]
fn intermediate_ca_of_a_company_signs_all_certificates() {
    for key in ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-384", "ed25519"] {
        let operator = Operator::after(&company_ca_script(key, ""));
        operator.succeeds(&format!(
            "{THREE_SERVERS}; raft-cli certs renew; raft-cli init --node 4 10.0.0.4
            for file in $(find certs -name tls.crt); do
              openssl verify -x509_strict -CAfile root.crt -untrusted $file $file
            done"
        ));
        assert!(!operator.trusts("node-1", "root.crt"));
    }
}

#[test]
#[ignore = "needs openssl"]
fn added_root_of_a_company_stays_until_it_is_dropped_with_its_intermediate_ca() {
    let operator = Operator::after(&company_ca_script("ed25519", ""));
    operator.succeeds(&format!(
        "{THREE_SERVERS}; cat root.crt >> certs/node-1/ca.crt
        raft-cli certs renew; raft-cli init --node 4 10.0.0.4"
    ));
    for dir in ["node-1", "node-4"] {
        assert!(operator.trusts(dir, "root.crt"), "{dir}");
    }

    operator.succeeds(
        "cp certs/ca/ca.crt old.crt; raft-cli certs ca --dir new
        cat new/ca/ca.crt >> certs/ca/ca.crt; cp new/ca/ca.key certs/ca; raft-cli certs renew",
    );
    let drop_old = "raft-cli certs renew --drop-ca old.crt";
    operator.fails_without_change(drop_old, "node-1 would still trust the dropped CA");
    operator.succeeds(&format!("cat root.crt >> old.crt; {drop_old}"));
    assert!(!operator.trusts("node-1", "root.crt"));
}

#[test]
#[ignore = "needs openssl"]
fn unusable_ca_of_a_company_is_explained() {
    let constrained = "-addext 'nameConstraints=critical,permitted;DNS:example.com'";
    let operator = Operator::after(&company_ca_script("rsa:2048", constrained));
    operator.fails_without_change(
        THREE_SERVERS,
        "the CA's name constraints forbid 1.node.raft-kv.internal, node.raft-kv.internal, localhost,",
    );

    let constraints = "permitted;DNS:raft-kv.internal,permitted;DNS:localhost,\
        permitted;DNS:.example.com,excluded;IP:10.0.0.2/255.255.255.254";
    let constrained = format!("-addext 'nameConstraints=critical,{constraints}'");
    operator.succeeds(&company_ca_script("rsa:2048", &constrained));
    operator.fails_without_change(THREE_SERVERS, "forbid 10.0.0.2, which node 2 needs");
    operator.fails_without_change("raft-cli init example.com", "forbid example.com,");
    operator.succeeds("raft-cli init kv.example.com; rm -r certs");

    operator.succeeds(&company_ca_script(
        "rsa:2048",
        "-addext basicConstraints=CA:FALSE",
    ));
    operator.fails_without_change(THREE_SERVERS, "is not allowed to sign others");

    operator.succeeds(&company_ca_script("rsa:2048", ""));
    operator
        .succeeds("openssl rsa -traditional -in certs/ca/ca.key -out KEY; cp KEY certs/ca/ca.key");
    let advice = "openssl pkey -in certs/ca/ca.key -out certs/ca/ca.new && mv certs/ca/ca.new certs/ca/ca.key";
    operator.fails_without_change(THREE_SERVERS, advice);
    operator.succeeds(&format!("{advice}; {THREE_SERVERS}"));
}

#[test]
fn added_client_needs_only_its_directory() {
    let address = format!("127.0.0.1:{}", port());
    let operator = Operator::after(&format!(
        "raft-cli init {address}; raft-cli init --dir other a"
    ));
    let node = operator.0.path().join("certs/node-1");
    let mut config = NodeConfig::new(1, operator.0.path().join("data"), [(1, address)]);
    config.tls_dir = Some(node);
    let runtime = Runtime::new().unwrap();
    let server = runtime.block_on(Server::start(config)).unwrap();

    let add = "raft-cli --tls-dir certs/admin user add --certificate";
    operator.fails_without_change(&format!("{add} web --dir other"), "different clusters");
    operator.fails_without_change(&format!("{add} web --role missing"), "missing");
    operator.fails_without_change(&format!("{add} Web"), "letters from a to z");
    operator.succeeds(&format!("{add} web --allow 'rw:web/*'"));
    operator.fails_without_change(&format!("{add} web"), "certs/web already exists");

    operator.succeeds(&format!(
        "{add} backup --allow w:last-backup
        raft-cli --tls-dir certs/backup snapshot save backup.snap"
    ));
    operator
        .run("raft-cli --tls-dir certs/backup ls web/")
        .assert_fails_with(9);
    operator.succeeds("RAFT_TLS_DIR=certs/web raft-cli put web/colour red");
    operator
        .run("raft-cli --tls-dir certs/web put other 1")
        .assert_fails_with(9);

    operator
        .run("raft-cli --tls-dir certs/admin user remove web")
        .assert_exit_code(0)
        .assert_stderr_has("delete certs/web");
    server.stop();
    runtime.block_on(server.ended());
}
