//! The command `raft-kv serve`: flags, error messages, exit statuses, and shutdown.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use xtask_process::{Process, Signal, hermetic_command};
use xtask_testing::free_ports::port;
use xtask_testing::socket_path::socket_path;

use crate::binary_harness::{
    Node, WAIT_TIMEOUT, assert_fails, assert_fails_with, command, error_of, finish, run,
    run_unprivileged, single_node_arguments, start,
};
use crate::node_harness::client_of;

#[test]
fn invalid_flags_cause_exit_status_2() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("n1");
    // `GOOD` is replaced by valid flags, and `DIR` by a new directory.
    let good = "serve --id 1 --data-dir DIR --cluster 1=127.0.0.1:7999";
    for (flags, expected_text) in [
        ("run", "run"),
        ("serve --id 1", "missing: --data-dir or RAFT_KV_DATA_DIR"),
        ("serve --id x", "--id"),
        ("GOOD --unheard-of", "--unheard-of"),
        ("GOOD --heartbeat 400ms", "raise the election timeout"),
        (
            "GOOD --heartbeat 100ms --election-timeout 290ms",
            "raise the election timeout",
        ),
        ("GOOD --heartbeat 5ms", "multiple of 10ms"),
        ("GOOD --heartbeat 0ms", "at least 10ms"),
        ("GOOD --heartbeat soon", "500ms, 1.5s, 1m30s"),
        ("GOOD --replace-after 25h", "at most 24h"),
        ("GOOD --listen nowhere", "HOST:PORT"),
        ("GOOD --http-hosts etcd,etcd:2379", "without a port"),
        ("GOOD --quota-backend-bytes=1", "use --state-max"),
        ("GOOD --name a --cert-file b", "use --tls-dir"),
        ("GOOD -snapshot-count 1", "use --snapshot-every"),
        (
            "GOOD --experimental-compaction-batch-limit=1",
            "none is needed",
        ),
        ("--initial-cluster a=http://a:1", "use --cluster"),
        ("GOOD --audit-keys", "without --audit-log"),
        ("GOOD --snapshot-every 0", "at least 1"),
        ("GOOD --watch-progress-notify-interval 11s", "at most 10s"),
        ("GOOD --snapshot-bytes 0", "at least 1"),
        ("GOOD --snapshot-bytes 1,5GB", "64MiB"),
        ("GOOD --state-max 0.5", "is not a size"),
        ("GOOD --state-max 99999999EiB", "is not a size"),
        ("GOOD --advertise http://u:secret@a:1", "***@a:1"),
        ("GOOD --dial-override 2=https://a:1", "needs --tls-dir"),
        ("GOOD --history-max 2", "at least 4MiB"),
        ("GOOD --segment-bytes 1000", "multiple of 512"),
        ("GOOD --advertise 127.0.0.1:1", "use the same address"),
        ("GOOD --config /no/such/file", "/no/such/file"),
        ("GOOD --dial-override 2=a:1,2=b:1", "twice"),
        (
            "serve --id 2 --data-dir DIR --cluster 1=a:1 --listen a:2",
            "does not list this node (2)",
        ),
        (
            "serve --id 2 --data-dir DIR --cluster 1=a:1",
            "does not list this node (2)",
        ),
        ("serve --id 0 --data-dir DIR --cluster 0=a:1", "at least 1"),
        ("serve --id 0 --data-dir DIR --cluster 1=a:1", "at least 1"),
        ("serve --id 1 --data-dir DIR --cluster 1=a:1,1=b:2", "twice"),
        (
            "serve --id 1 --data-dir DIR --listen 127.0.0.1:7999",
            "--cluster",
        ),
    ] {
        let flags = flags.replace("GOOD", good);
        let words = flags
            .split_whitespace()
            .map(|word| word.replace("DIR", dir.to_str().unwrap()));
        assert_fails_with(&Vec::from_iter(words), 2, &[expected_text]);
    }
    let all = [
        "--id or RAFT_KV_ID",
        "--data-dir or RAFT_KV_DATA_DIR",
        "--cluster or RAFT_KV_CLUSTER",
    ];
    assert_fails(&["serve"], 2, &all);
    assert!(!dir.exists(), "nothing was made for wrong flags");
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("raft-kv.toml");
    fs::write(
        &file,
        "id = 1\ndata_dir = \"/from/file\"\ncluster = \"1=a:1,2=b:2\"\nheartbeat = \"50ms\"\n",
    )
    .unwrap();
    let output = command()
        .args([
            "check-config",
            "--config",
            file.to_str().unwrap(),
            "--election-timeout",
            "2s",
        ])
        .env("RAFT_KV_HEARTBEAT", "80ms")
        .env("RAFT_KV_ELECTION_TIMEOUT", "3s")
        .output()
        .unwrap();
    let output_text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0), "{output_text}");
    assert_eq!(
        output_text,
        "id = 1 # file\nlisten = \"a:1\" # from --cluster\ndata_dir = \"/from/file\" # file\ncluster = \"1=a:1,2=b:2\" # \
         file\njoin = false # default\nelection_timeout = \"2s\" # flag\nheartbeat = \"80ms\" # environment\nreplace_after = \"15m\" # default\nsnapshot_every = 500000 # \
         default\nsnapshot_bytes = \"64MiB\" # default\nstate_max = \"2GiB\" # default\nvalue_memory = \"256MiB\" # default\nhistory_max = \"2GiB\" # default\nwatch_progress_notify_interval = \"5000ms\" # default\nsegment_bytes = \"16MiB\" # default\nlog_format = \"text\" # \
         default\naudit_keys = false # default\ntls_migrate = false # default\n\
         common_name_users = false # default\ninsecure = false # default\nprint_entries = false # default\nexit_with_stdin = false # default\n"
    );
    // The output is a valid configuration file.
    fs::write(&file, output_text).unwrap();
    let again = run(&["check-config", "--config", file.to_str().unwrap()]);
    assert_eq!(again.status.code(), Some(0));
}

#[test]
fn an_error_in_the_config_file_names_the_file_and_the_option() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    for (line, expected_text) in [
        ("hartbeat = '50ms'", "unexpected argument 'hartbeat'"),
        ("data-dir = 'data'", "unexpected argument 'data-dir'"),
        ("config = 'other.toml'", "unexpected argument 'config'"),
        (
            "heartbeat = 'soon'",
            "'heartbeat <TIME>': \"soon\" is not a",
        ),
        ("id = false", "'id <ID>'"),
        ("join = 'perhaps'", "not a boolean"),
        ("data_dir = ['data']", "'data_dir' needs a single value"),
        ("heartbeat = soon", "line 1, column 13"),
    ] {
        fs::write(&file, line).unwrap();
        // The file is checked, even if a flag overrides it.
        let flags = ["check-config", "--config", path, "--heartbeat", "50ms"];
        assert_fails(&flags, 2, &[path, expected_text]);
    }
}

#[test]
fn the_config_file_may_have_a_byte_order_mark_arrays_urls_and_common_sizes() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags = ["check-config", "--config", file.path().to_str().unwrap()];
    let text = "\u{feff}id = 1\r\ndata_dir = 'data'\r\nhttp_hosts = 'kv,'\r\n\
        cluster = ['1=http://127.0.0.1:7999/', '2=127.0.0.1:7998',]\r\n\
        state_max = '8Gi'\r\nvalue_memory = '1.5GiB'\r\nhistory_max = '10GB'";
    fs::write(&file, text).unwrap();
    let output = run(&flags);
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        printed.contains("listen = \"127.0.0.1:7999\""),
        "{output:?}"
    );

    // The size of a segment must be a multiple of 512, which 10,000,000 is not.
    for (size, is_valid) in [("16Mi", true), ("1.5MiB", true), ("10MB", false)] {
        let output = run(&[&flags[..], &["--segment-bytes", size]].concat());
        assert_eq!(output.status.success(), is_valid, "{size}: {output:?}");
    }

    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(&file, utf16).unwrap();
    assert_fails(&flags, 2, &["it is UTF-16"]);
    assert_fails(
        &["serve", "--config", "/dev/zero"],
        2,
        &["larger than 1.0 MiB"],
    );

    fs::write(&file, "PASSWORD=hunter2").unwrap();
    let error = String::from_utf8(run(&flags).stderr).unwrap();
    assert!(error.contains("line 1, column 10"), "{error}");
    assert!(!error.contains("hunter2"), "{error}");
}

/// The node would stop if connections left it no file descriptor for its log.
#[test]
fn a_connection_flood_leaves_file_descriptors_for_the_log() {
    let home = tempfile::tempdir().unwrap();
    let port = port();
    let mut limited = hermetic_command("sh");
    limited.args(["-c", "ulimit -n 200 && exec \"$0\" \"$@\""]);
    limited.arg(command().get_program());
    limited.args(single_node_arguments(home.path(), port));
    // A new log file for each 64 KiB.
    limited.args(["--segment-bytes", "64KiB"]);
    let mut node = Node::spawn(limited.stderr(Stdio::piped()));
    node.wait_for_log_line("node started");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let address = format!("127.0.0.1:{port}");
    let client = runtime.block_on(async { client_of(&address) });
    runtime
        .block_on(client.put("a", "1").into_future())
        .unwrap();
    let held: Vec<TcpStream> = (0..250)
        .filter_map(|number| {
            let mut stream = TcpStream::connect(&address).ok()?;
            let start: &[u8] = [&b"PRI "[..], b"GET ", b"POST /v3/kv/put", b"r"][number % 4];
            stream.write_all(start).ok().map(|()| stream)
        })
        .collect();
    for _ in 0..20 {
        let put = client.put("a", vec![0; 20_000]);
        runtime.block_on(put.into_future()).unwrap();
    }
    assert!(node.process.reap().unwrap().is_none());
    drop(held);
}

/// etcd CVE-2020-15113: all users could read the data.
#[test]
fn the_data_directory_becomes_private() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    start(&single_node_arguments(&dir, port()))
        .wait_for_log_line("all users could open the data directory");
    let mode = fs::metadata(&dir).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
}

/// A pasted example would start an empty store in another directory.
#[test]
fn a_restart_without_an_address_gets_no_example_of_a_new_cluster() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().to_str().unwrap();

    let output = run(&["serve", "--id", "1", "--data-dir", dir]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("hint: to restart a node"), "{message}");
}

/// Root often creates the files of a service that runs as another user.
#[test]
fn an_error_about_the_files_of_another_user_has_a_hint() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    fs::create_dir(&dir).unwrap();
    let chmod = |mode| fs::set_permissions(&dir, fs::Permissions::from_mode(mode)).unwrap();

    chmod(0o000);
    let output = run_unprivileged(command().args(single_node_arguments(&dir, port())));
    // Otherwise, the directory could not be deleted.
    chmod(0o700);

    let message = String::from_utf8(output.stderr).unwrap();
    assert!(message.contains("chown -R raft-kv:"), "{message}");
}

/// The output or the error of `check-config` with only these environment variables.
fn check_config_with_env(variables: &[(&str, &str)]) -> Result<String, String> {
    let output = command()
        .arg("check-config")
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    match output.status.code() {
        Some(0) => Ok(String::from_utf8(output.stdout).unwrap()),
        Some(2) => Err(error_of(&output)),
        _ => panic!("{output:?}"),
    }
}

#[test]
fn variables_of_etcd_cause_warnings_without_their_values() {
    let variables = [
        ("ETCD_CLIENT_CERT_AUTH", "secret"),
        ("ETCD_SERVICE_HOST", "10.0.0.1"),
        ("ETCD_METRICS_PORT", "2381"),
        ("ETCD_NAME", ""),
    ];
    let home = tempfile::tempdir().unwrap();
    let mut serve = command();
    serve
        .args(single_node_arguments(home.path(), port()))
        .envs(variables);
    let node = Node::spawn(&mut serve);
    let warning = node.wait_for_log_line("ETCD_CLIENT_CERT_AUTH is ignored");
    assert!(warning.contains("--tls-dir"), "{warning}");

    // These commands fail, because they have only the variables of etcd.
    for verb in ["serve", "check-config"] {
        let output = command().arg(verb).envs(variables).output().unwrap();
        let output_text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output_text.matches("ETCD_").count(), 1, "{output_text}");
        assert!(!output_text.contains("secret"), "{output_text}");
    }
}

/// One Compose file can serve all nodes: each node gets the same variables, and some are empty.
#[test]
fn empty_variables_are_unset_and_switches_accept_1_and_0() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "join = true\nlisten = \"a:1\"\n").unwrap();
    let all = "ID LISTEN DATA_DIR CLUSTER JOIN ADVERTISE ELECTION_TIMEOUT HEARTBEAT SNAPSHOT_EVERY \
               SNAPSHOT_BYTES SEGMENT_BYTES LOG_FORMAT DIAL_OVERRIDE PRINT_ENTRIES EXIT_WITH_STDIN CONFIG";
    let all: Vec<String> = all
        .split(' ')
        .map(|name| format!("RAFT_KV_{name}"))
        .collect();
    let run = |given: &[(&str, &str)]| {
        let mut variables: Vec<_> = all.iter().map(|name| (name.as_str(), "")).collect();
        variables.extend([("RAFT_KV_ID", "1"), ("RAFT_KV_DATA_DIR", "/data")]);
        variables.extend(given);
        check_config_with_env(&variables).unwrap()
    };
    let output_text = run(&[("RAFT_KV_CLUSTER", "1=a:1")]);
    assert!(
        output_text.contains("join = false # default"),
        "{output_text}"
    );
    assert!(
        output_text.contains("heartbeat = \"100ms\" # default"),
        "{output_text}"
    );
    for on in ["1", "true", "yes"] {
        let output_text = run(&[("RAFT_KV_JOIN", on), ("RAFT_KV_LISTEN", "a:1")]);
        assert!(
            output_text.contains("join = true # environment"),
            "{output_text}"
        );
    }
    // A variable overrides the file, also to turn something off.
    let output_text = run(&[
        ("RAFT_KV_CONFIG", file.path().to_str().unwrap()),
        ("RAFT_KV_JOIN", "0"),
    ]);
    assert!(
        output_text.contains("join = false # environment"),
        "{output_text}"
    );
}

#[test]
fn an_error_in_an_environment_variable_names_the_variable() {
    let good = [
        ("RAFT_KV_ID", "1"),
        ("RAFT_KV_DATA_DIR", "/data"),
        ("RAFT_KV_CLUSTER", "1=a:1"),
    ];
    for (name, value, expected_text) in [
        ("RAFT_KV_ID", "one", "invalid digit"),
        ("RAFT_KV_ID", "0", "at least 1"),
        ("RAFT_KV_ID", "7", "does not list this node (7)"),
        ("RAFT_KV_JOIN", "perhaps", "not a boolean"),
        ("RAFT_KV_LISTEN", "nowhere", "HOST:PORT"),
        ("RAFT_KV_CLUSTER", "1=nowhere", "HOST:PORT"),
        ("RAFT_KV_CLUSTER", "nowhere", "ID=HOST:PORT"),
        ("RAFT_KV_DIAL_OVERRIDE", "2=nowhere", "HOST:PORT"),
        ("RAFT_KV_ADVERTISE", "b:2", "use the same address"),
        ("RAFT_KV_HEARTBEAT", "soon", "500ms, 1.5s, 1m30s"),
        ("RAFT_KV_HEARTBEAT", "5ms", "multiple of 10ms"),
        ("RAFT_KV_ELECTION_TIMEOUT", "100ms", "raise the election"),
        ("RAFT_KV_SNAPSHOT_EVERY", "0", "at least 1"),
        ("RAFT_KV_SNAPSHOT_BYTES", "0", "at least 1"),
        ("RAFT_KV_SEGMENT_BYTES", "1000", "multiple of 512"),
        ("RAFT_KV_LOG_FORMAT", "xml", "text"),
        ("RAFT_KV_CONFIG", "/no/such/file", "/no/such/file"),
    ] {
        let mut variables = good.to_vec();
        variables.push((name, value));
        let output_text = check_config_with_env(&variables).unwrap_err();
        assert!(
            output_text.contains(name) && output_text.contains(expected_text),
            "{name}: {output_text}"
        );
    }
    // An error in a flag is not attributed to a variable.
    let output = command()
        .args(["check-config", "--id", "one"])
        .env("RAFT_KV_ID", "1")
        .output()
        .unwrap();
    let output_text = error_of(&output);
    assert!(
        output_text.contains("--id") && !output_text.contains("RAFT_KV_ID"),
        "{output_text}"
    );
}

/// An empty RUST_LOG counts as unset. It does not hide all messages.
#[test]
fn an_invalid_rust_log_is_rejected_and_an_empty_one_is_ignored() {
    let home = tempfile::tempdir().unwrap();
    let arguments = single_node_arguments(&home.path().join("n1"), port());
    let output = finish(
        command()
            .args(&arguments)
            .env("RUST_LOG", "a=b=c")
            .spawn()
            .unwrap(),
    );
    assert_eq!(output.status.code(), Some(2));
    assert!(error_of(&output).contains("RUST_LOG"));

    let mut command = command();
    command.args(&arguments).env("RUST_LOG", "");
    Node::spawn(&mut command).wait_for_log_line("INFO");
}

#[test]
fn a_log_level_for_raft_kv_covers_the_crates_of_the_node() {
    let home = tempfile::tempdir().unwrap();
    let mut command = command();
    command.args(single_node_arguments(&home.path().join("n1"), port()));
    command.env("RUST_LOG", "off,raft_kv=info");
    Node::spawn(&mut command).wait_for_log_line("node started");
}

#[test]
fn a_log_level_for_one_module_keeps_the_default_for_the_others() {
    let home = tempfile::tempdir().unwrap();
    let mut command = command();
    command.args(single_node_arguments(&home.path().join("n1"), port()));
    command.env("RUST_LOG", "raft_log=debug");
    Node::spawn(&mut command).wait_for_log_line("node started");
}

#[test]
fn a_port_in_use_causes_exit_status_1() {
    let home = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    assert_fails_with(
        &single_node_arguments(&home.path().join("n1"), port),
        1,
        &[&port.to_string(), "--listen"],
    );
}

/// Two processes must not share a directory or an identity, and a node must not start on another
/// node's directory.
#[test]
fn an_unusable_data_directory_causes_exit_status_3() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("n1");
    let arguments = single_node_arguments(&dir, port());
    let node = start(&arguments);
    node.wait_for_log_line("role=\"leader\"");
    // The other process may end, so this is no lasting failure.
    assert_fails_with(
        &single_node_arguments(&dir, port()),
        1,
        &["in use by another process"],
    );
    node.signal(Signal::TERM);
    assert_eq!(node.wait_for_exit(), Some(0));

    // The directory of another node.
    let other = arguments.iter().map(|argument| match argument.as_str() {
        "1" => "2".to_owned(),
        list if list.starts_with("1=") => list.replacen("1=", "2=", 1),
        other => other.to_owned(),
    });
    assert_fails_with(
        &other.collect::<Vec<_>>(),
        3,
        &["belongs to node 1", "node 2"],
    );

    // A directory of another application.
    let foreign = home.path().join("photos");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("cat.jpg"), "cat").unwrap();
    assert_fails_with(
        &single_node_arguments(&foreign, port()),
        3,
        &["cat.jpg", "an empty one"],
    );
    assert_eq!(fs::read_dir(&foreign).unwrap().count(), 1, "left as it was");
    let file = foreign.join("cat.jpg");
    assert_fails_with(
        &single_node_arguments(&file, port()),
        3,
        &[file.to_str().unwrap()],
    );

    // A corrupt log. It was closed cleanly, so every byte of it must be there.
    let mut corrupted_bytes = 0;
    let mut files = Vec::new();
    for file in fs::read_dir(&dir).unwrap().map(Result::unwrap) {
        let mut bytes = fs::read(file.path()).unwrap();
        // After the header, where the first entries are.
        bytes
            .iter_mut()
            .skip(400)
            .take(400)
            .filter(|byte| **byte != 0)
            .for_each(|byte| {
                *byte ^= 0x55;
                corrupted_bytes += 1;
            });
        fs::write(file.path(), &bytes).unwrap();
        files.push((file.path(), bytes));
    }
    assert!(corrupted_bytes > 50);
    assert_fails_with(&arguments, 3, &["corrupt"]);
    for (path, bytes) in files {
        assert!(fs::read(&path).unwrap() == bytes, "{path:?} was changed");
    }
}

#[test]
fn a_node_stops_on_a_signal_or_when_its_input_closes_and_restarts() {
    let home = tempfile::tempdir().unwrap();
    let mut arguments = single_node_arguments(&home.path().join("n1"), port());
    for signal in [Signal::TERM, Signal::INT] {
        let node = start(&arguments);
        node.wait_for_log_line("neither encrypted nor authenticated");
        node.wait_for_log_line("role=\"leader\"");
        node.signal(signal);
        assert_eq!(node.wait_for_exit(), Some(0), "{signal:?}");
    }
    // The directory contains the membership now, so the list is not needed.
    let list = arguments
        .iter()
        .position(|argument| argument == "--cluster")
        .unwrap();
    let address = arguments[list + 1].trim_start_matches("1=").to_owned();
    arguments.splice(list..list + 2, ["--listen".into(), address]);
    arguments.push("--exit-with-stdin".into());
    arguments.extend(["--log-format".into(), "json".into()]);
    let mut node = start(&arguments);
    let line = node.wait_for_log_line("\"leader\"");
    assert!(line.starts_with('{'), "{line}");
    node.process
        .stdin
        .as_mut()
        .unwrap()
        .write_all(b"something\n")
        .unwrap();
    drop(node.process.stdin.take());
    assert_eq!(node.wait_for_exit(), Some(0));
}

#[test]
fn a_member_list_that_differs_from_the_membership_is_logged() {
    let home = tempfile::tempdir().unwrap();
    let old = port();
    let new = port();
    let node = start(&single_node_arguments(home.path(), old));
    node.wait_for_log_line("role=\"leader\"");
    drop(node);
    let node = start(&single_node_arguments(home.path(), new));
    let line = node.wait_for_log_line("`cluster` differs from the membership");
    for list in [
        format!("membership=\"1=127.0.0.1:{old}\""),
        format!("cluster=\"1=127.0.0.1:{new}\""),
    ] {
        assert!(line.contains(&list), "{list}: {line}");
    }
}

/// The n-th sync of each thread fails, for every n from the first sync in a new directory to those
/// of a leader. The process logs one line and exits with status 1, so that it is restarted. It must
/// not try the sync again: the kernel has dropped the pages by then, so a second sync would appear
/// to succeed.
#[test]
#[ignore = "needs strace"]
fn a_failed_sync_causes_exit_status_1() {
    let home = tempfile::tempdir().unwrap();
    for (failed, sync) in (1..40).enumerate() {
        let mut arguments = single_node_arguments(&home.path().join(sync.to_string()), port());
        arguments.push("--exit-with-stdin".into());
        let inject = format!("inject=fsync,fdatasync:error=EIO:when={sync}");
        let strace = [
            "-f",
            "-qq",
            "-o",
            "/dev/null",
            "-e",
            "trace=fsync,fdatasync",
            "-e",
            &inject,
        ];
        let mut command = hermetic_command("strace");
        command
            .args(strace)
            .arg(env!("CARGO_BIN_EXE_raft-kv"))
            .args(&arguments);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stderr = BufReader::new(child.stderr.take().unwrap())
            .lines()
            .map_while(Result::ok);
        let mut last = String::new();
        let led = stderr.by_ref().any(|line| {
            last.clone_from(&line);
            line.contains("membership committed")
        });
        if led {
            // It became the leader before the n-th sync, so all earlier syncs were tested.
            drop(child.stdin.take());
            stderr.for_each(drop);
            child.wait().unwrap();
            println!(
                "{failed} syncs from the directory to the first commit, and each was seen to fail"
            );
            assert!(failed >= 5, "only {failed} syncs before a leader commits");
            return;
        }
        assert_eq!(child.wait().unwrap().code(), Some(1), "sync {sync}: {last}");
        assert!(
            last.starts_with("error: ") && last.contains("Input/output error"),
            "{last}"
        );
    }
    panic!("it never leads");
}

/// The node's open files still work, so it could go on and acknowledge writes that no restart
/// finds.
#[test]
fn a_lost_data_directory_causes_exit_status_3() {
    let home = tempfile::tempdir().unwrap();
    let lose: [fn(&Path); 3] = [
        |dir| fs::remove_dir_all(dir).unwrap(),
        |dir| fs::remove_file(dir.join("superblock")).unwrap(),
        |dir| {
            let copy = dir.with_extension("copy");
            let copied = hermetic_command("cp").arg("-a").args([dir, &copy]).status();
            assert!(copied.unwrap().success());
            fs::rename(dir, dir.with_extension("old")).unwrap();
            fs::rename(copy, dir).unwrap();
        },
    ];
    let nodes = lose.iter().enumerate().map(|(number, lose)| {
        let dir = home.path().join(number.to_string());
        let node = start(&single_node_arguments(&dir, port()));
        node.wait_for_log_line("membership committed");
        // This is the last file that a new node writes.
        while !dir.join("members").exists() {
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        lose(&dir);
        (node, dir)
    });
    for (node, dir) in nodes.collect::<Vec<_>>() {
        let last = node.wait_for_log_line("error: ");
        assert!(
            last.contains(&format!("{} was deleted", dir.display())),
            "{last}"
        );
        assert_eq!(node.wait_for_exit(), Some(3), "{last}");
    }
}

/// From now on, every sync of this node takes a minute, until the returned tracer is killed.
fn hang_the_disk(node: &Node) -> Process {
    let id = node.process.id().to_string();
    let mut strace = hermetic_command("strace");
    strace
        .args(["-f", "-o", "/dev/null", "-p", &id])
        .args(["-e", "trace=fsync,fdatasync"])
        .args(["-e", "inject=fsync,fdatasync:delay_enter=60s"])
        .stderr(Stdio::piped());
    let mut tracer = Process::start(&mut strace).unwrap();
    let mut stderr = BufReader::new(tracer.stderr.take().unwrap()).lines();
    let attached = stderr.any(|line| line.unwrap().contains("attached"));
    assert!(attached, "strace cannot attach");
    std::thread::spawn(move || stderr.for_each(drop));
    tracer
}

#[test]
#[ignore = "needs strace"]
fn a_hanging_disk_does_not_prevent_a_stop() {
    let home = tempfile::tempdir().unwrap();
    for (name, again) in [("patient", false), ("twice", true)] {
        let node = start(&single_node_arguments(&home.path().join(name), port()));
        node.wait_for_log_line("membership committed");
        let mut tracer = hang_the_disk(&node);
        let told = Instant::now();
        node.signal(Signal::TERM);
        let (status, expected_text) = if again {
            // Sent at once, so that the process ends before the node has begun to close its log.
            // Either signal may be handled first.
            node.signal(Signal::INT);
            (1, " again: stopped at once")
        } else {
            node.wait_for_log_line("SIGTERM: stopping");
            (1, "the disk does not respond")
        };
        let line = node.wait_for_log_line(expected_text);
        assert!(line.starts_with("error: "), "{line}");
        assert!(told.elapsed() < Duration::from_secs(30), "{line}");
        // A thread that a tracer stops cannot exit, unlike one that waits for a disk.
        tracer.kill().unwrap();
        assert_eq!(node.wait_for_exit(), Some(status), "{line}");
    }
}

/// The test acts as systemd, with a socket in a folder and with an abstract one.
#[test]
fn systemd_gets_ready_status_watchdog_and_stopping_notifications() {
    let home = tempfile::tempdir().unwrap();
    let path = socket_path(home.path());
    let name = format!("raft-kv-test-{}", std::process::id());
    let abstract_name = SocketAddr::from_abstract_name(&name).unwrap();
    for (socket, variable) in [
        (UnixDatagram::bind(&path), path.to_str().unwrap().to_owned()),
        (UnixDatagram::bind_addr(&abstract_name), format!("@{name}")),
    ] {
        let socket = socket.unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let errors = home.path().join("stderr");
        let next_notification = || {
            let mut message = [0; 256];
            let bytes = loop {
                match socket.recv(&mut message) {
                    // A pause of the process interrupts a read that has a timeout.
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    received => break received.ok()?,
                }
            };
            Some(String::from_utf8(message[..bytes].to_vec()).unwrap())
        };
        let wait_until = |wanted: &str| {
            let mut between = Vec::new();
            loop {
                let message = next_notification().unwrap_or_else(|| {
                    let errors = fs::read_to_string(&errors).unwrap_or_default();
                    panic!("no {wanted} after {between:?}:\n{errors}")
                });
                if message.starts_with(wanted) {
                    return between;
                }
                between.push(message);
            }
        };
        let mut command = command();
        command
            .args(single_node_arguments(&home.path().join("n1"), port()))
            .env("NOTIFY_SOCKET", variable)
            .env("WATCHDOG_USEC", "300000")
            .stderr(fs::File::create(&errors).unwrap());
        let node = Node::spawn(&mut command);
        assert_eq!(wait_until("READY=1"), [""; 0]);
        wait_until("STATUS=leader in term ");
        wait_until("WATCHDOG=1");
        node.signal(Signal::STOP);
        // Discard the messages from before the pause. A paused process sends no more.
        socket
            .set_read_timeout(Some(Duration::from_secs(1)))
            .unwrap();
        while next_notification().is_some() {}
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let continued = Instant::now();
        node.signal(Signal::CONT);
        wait_until("WATCHDOG=1");
        node.signal(Signal::TERM);
        let more = wait_until("STOPPING=1");
        // Watchdog resets come every 100 ms. The node does not send those that it missed during the
        // pause: they could fill the queue of the socket.
        let resets = more.iter().filter(|message| *message == "WATCHDOG=1");
        let resets_max = continued.elapsed().as_millis() / 100 + 1;
        assert!(resets.count() as u128 <= resets_max, "{more:?}");
        let status = node.wait_for_exit();
        let errors = fs::read_to_string(&errors).unwrap();
        assert_eq!(status, Some(0), "{errors}");
    }
}

#[test]
fn node_with_a_bootstrap_file_bootstraps_only_once() {
    let home = tempfile::tempdir().unwrap();
    let (file, dir) = (home.path().join("bootstrap"), home.path().join("data"));
    let address = format!("127.0.0.1:{}", port());
    let arguments = [
        "serve".to_owned(),
        "--id=1".to_owned(),
        format!("--listen={address}"),
        format!("--data-dir={}", dir.display()),
        format!("--bootstrap-file={}", file.display()),
    ];
    let run_until = |text: &str| {
        let node = start(&arguments);
        node.wait_for_log_line(text);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while file.exists() {
            assert!(Instant::now() < deadline, "the file was not deleted");
            std::thread::sleep(Duration::from_millis(10));
        }
        node.signal(Signal::TERM);
        assert_eq!(node.wait_for_exit(), Some(0));
    };

    fs::write(&file, "").unwrap();
    assert_fails_with(&arguments, 2, &["--bootstrap-file", "the list is empty"]);

    fs::write(&file, format!("1={address}\n")).unwrap();
    run_until("role=\"leader\"");
    run_until("role=\"leader\"");

    fs::remove_dir_all(&dir).unwrap();
    run_until("raft-cli member add");
}
