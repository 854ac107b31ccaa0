//! `cargo xtask cluster`: its output, its commands, and that no process survives it.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Once;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use serde_json::json;
use tempfile::TempDir;
use xtask::cargo::{Binaries, workspace_root};
use xtask::local::free_ports;
use xtask_process::{Process, Signal, hermetic_command, toolchain_command};

use crate::harness::{WAIT_TIMEOUT, binaries, eventually, write_script};

/// A running `cargo xtask cluster`. Dropping it kills it.
pub(crate) struct ClusterCommand {
    process: Process,
    input: Option<ChildStdin>,
    output: Receiver<String>,
    /// The lines on standard error.
    errors: Receiver<String>,
}

/// The binary that `cargo xtask` runs.
pub(crate) fn xtask() -> Command {
    let mut command = toolchain_command(env!("CARGO_BIN_EXE_xtask"));
    command.env("NO_COLOR", "1");
    command
}

/// Reserves ports for up to nine nodes, and returns the first. The page takes the port before it.
pub(crate) fn base_port() -> u16 {
    free_ports(10).unwrap()[1]
}

fn lines(source: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(source).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    lines
}

impl ClusterCommand {
    pub(crate) fn spawn(mut command: Command) -> ClusterCommand {
        static BUILT: Once = Once::new();

        // The demo replaces the binaries in the target folder, so those of the tests are saved
        // first.
        binaries();
        // Compiling may take longer than any time limit of a test.
        if !command.get_args().any(|argument| argument == "--programs") {
            BUILT.call_once(|| drop(Binaries::build(false).unwrap()));
        }

        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = Process::start(&mut command).unwrap();
        let output = lines(process.stdout.take().unwrap());
        let errors = lines(process.stderr.take().unwrap());
        let input = process.stdin.take();
        ClusterCommand {
            process,
            input,
            output,
            errors,
        }
    }

    pub(crate) fn start(folder: &TempDir, base_port: u16, more: &[&str]) -> ClusterCommand {
        ClusterCommand::spawn(ClusterCommand::command(folder, base_port, more))
    }

    fn command(folder: &TempDir, base_port: u16, more: &[&str]) -> Command {
        let mut command = xtask();
        command.args(["cluster", "--base-port", &base_port.to_string()]);
        command
            .arg("--data-dir")
            .arg(folder.path().join("data"))
            .args(more);
        command
    }

    /// Waits for the next line of standard output.
    pub(crate) fn line(&mut self) -> String {
        // The command may build the binaries first.
        match self.output.recv_timeout(WAIT_TIMEOUT * 5) {
            Ok(line) => line,
            Err(_) => panic!("no more output; standard error:\n{}", self.errors()),
        }
    }

    /// Reads standard output up to a line that starts with `beginning`.
    pub(crate) fn line_that_begins(&mut self, beginning: &str) -> String {
        loop {
            let line = self.line();
            if line.starts_with(beginning) {
                return line;
            }
        }
    }

    /// The text on standard error since the last call.
    fn errors(&self) -> String {
        self.errors.try_iter().map(|line| line + "\n").collect()
    }

    /// Reads standard error up to a line that contains `text`.
    fn error_with(&self, text: &str) -> String {
        loop {
            let line = self
                .errors
                .recv_timeout(WAIT_TIMEOUT)
                .unwrap_or_else(|_| panic!("there is no line with {text}"));
            if line.contains(text) {
                return line;
            }
        }
    }

    pub(crate) fn type_in(&mut self, line: &str) {
        writeln!(self.input.as_mut().unwrap(), "{line}").unwrap();
    }

    /// The process ids of the nodes.
    pub(crate) fn nodes(&mut self) -> Vec<u32> {
        self.type_in("status");
        (1..=3)
            .map(|id| {
                let line = self.line_that_begins(&format!("n{id}  "));
                line.split("process ")
                    .nth(1)
                    .and_then(|pid| pid.parse().ok())
                    .unwrap_or_else(|| panic!("{line}"))
            })
            .collect()
    }

    fn signal(&self, signal: Signal) {
        self.process.signal(signal).unwrap();
    }

    pub(crate) fn interrupt(&self) {
        self.signal(Signal::INT);
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        self.process
            .wait(WAIT_TIMEOUT)
            .unwrap_or_else(|error| panic!("{error}; standard error:\n{}", self.errors()))
    }
}

impl Drop for ClusterCommand {
    fn drop(&mut self) {
        // Its standard error is complete only after its end.
        let _ = self.process.kill();
        if thread::panicking() {
            eprintln!("{}", self.errors());
        }
    }
}

/// Whether a process exists and is not a zombie.
fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')')
        .next()
        .and_then(|rest| rest.split_whitespace().next())
        .is_some_and(|state| state != "Z")
}

fn wait_until_gone(nodes: &[u32]) {
    eventually("all nodes to be gone", || {
        let left: Vec<_> = nodes.iter().filter(|pid| is_alive(**pid)).collect();
        anyhow::ensure!(left.is_empty(), "{left:?} are there");
        Ok(())
    });
}

#[test]
fn the_cluster_runs_commands_until_ctrl_c() {
    let folder = tempfile::tempdir().unwrap();
    let port = base_port();
    let mut cluster = ClusterCommand::start(&folder, port, &[]);
    let endpoints = format!(
        "127.0.0.1:{port},127.0.0.1:{},127.0.0.1:{}",
        port + 1,
        port + 2
    );
    assert_eq!(
        cluster.line(),
        format!("ready: {endpoints}"),
        "the first line of standard output"
    );
    // Before that, there is one line per event on standard error, after those of cargo. The logs go
    // to files.
    let mut events = vec![cluster.error_with("n1 started")];
    events.extend((0..3).map(|_| cluster.error_with("")));
    assert_eq!(events[1], format!("n2 started at 127.0.0.1:{}", port + 1));
    assert!(events[3].ends_with(" leads"), "{events:?}");
    assert_eq!(cluster.errors(), "");
    let log = fs::read_to_string(folder.path().join("data/n1.log")).unwrap();
    assert!(log.contains("node started"), "{log}");
    cluster.line_that_begins("In another terminal:");
    let next = cluster.line();
    assert!(
        next.ends_with(&format!(
            "/raft-cli --endpoints {endpoints} put hello world"
        )),
        "{next}"
    );

    cluster.type_in("help");
    cluster.line_that_begins("quit ");
    cluster.type_in("cli put hello world");
    cluster.line_that_begins("OK");
    cluster.type_in("cli get hello");
    assert_eq!(cluster.line(), "world");
    cluster.type_in("no such thing");
    assert_eq!(
        cluster.error_with("no such"),
        "error: unknown command `no such thing`; `help` lists them"
    );

    let nodes = cluster.nodes();
    cluster.type_in("kill leader");
    assert!(cluster.line_that_begins("killed").starts_with("killed n"));
    cluster.type_in("wait leader");
    assert!(cluster.line().ends_with(" leads"));
    cluster.type_in("start all");
    assert!(cluster.line().starts_with("started n"));
    cluster.type_in("isolate 2");
    cluster.type_in("heal");
    assert_eq!(cluster.line(), "isolated n2");
    assert_eq!(cluster.line(), "healed");
    cluster.type_in("cli get hello");
    assert_eq!(cluster.line(), "world");

    // If standard input is not a terminal, its end does not stop the nodes.
    let now = cluster.nodes();
    assert_ne!(nodes, now);
    cluster.input = None;
    thread::sleep(std::time::Duration::from_millis(500));
    assert!(now.iter().all(|pid| is_alive(*pid)));
    cluster.interrupt();
    assert_eq!(cluster.wait().code(), Some(0));
    assert!(
        now.iter().chain(&nodes).all(|pid| !is_alive(*pid)),
        "a node outlived Ctrl-C"
    );
}

#[test]
fn nodes_end_if_the_command_is_killed() {
    let folder = tempfile::tempdir().unwrap();
    // The kernel ends a paused orphan only if its new parent is in another session, as at a terminal.
    let demo = ClusterCommand::command(&folder, base_port(), &[]);
    let mut command = toolchain_command("setsid");
    command.env("NO_COLOR", "1");
    command.arg(demo.get_program()).args(demo.get_args());
    let mut cluster = ClusterCommand::spawn(command);
    cluster.line_that_begins("ready:");
    let nodes = cluster.nodes();
    assert!(nodes.iter().all(|pid| is_alive(*pid)));
    // A paused process cannot notice that its standard input was closed.
    cluster.type_in("pause 2");
    cluster.line_that_begins("paused n2");
    cluster.signal(Signal::KILL);
    cluster.wait();
    wait_until_gone(&nodes);
}

/// A script ends at its first error. The next run continues with the data, but without the removed
/// node, which must not be reported as ready.
#[test]
fn script_stops_at_its_first_error_and_the_next_run_keeps_the_data() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("scenario");
    let port = base_port();
    let run = |text: &str| {
        fs::write(&script, text).unwrap();
        let arguments = ["--script", script.to_str().unwrap()];
        let mut cluster = ClusterCommand::start(&folder, port, &arguments);
        let status = cluster.wait();
        let output: Vec<String> = cluster.output.iter().collect();
        let errors: String = cluster.errors.iter().map(|line| line + "\n").collect();
        (status.code(), output.join("\n"), errors)
    };
    let (status, _, errors) = run("cli put a 1\ncli member remove 3\n\nkill 7\ncli put b 2\n");
    assert_eq!(status, Some(1));
    let expected = format!(
        "error: {}:4: `kill 7`: n7: there is no node 7; there are n1, n2, n3\n",
        script.display()
    );
    assert!(errors.contains(&expected), "{errors}");

    let (status, output, errors) = run("\
# the leader is lost and comes back
kill leader
start all
wait leader
cli get a
cli=3 get b
quit
kill 7
");
    assert_eq!(status, Some(0), "{errors}");
    let ready = format!("ready: 127.0.0.1:{port},127.0.0.1:{}\n", port + 1);
    assert!(output.starts_with(&ready), "{output}");
    assert!(output.ends_with("leads\n1"), "{output}");
    for event in [
        "data of an earlier run",
        "--fresh",
        "n3 is not a member",
        "n3.removed",
    ] {
        assert!(errors.contains(event), "{errors}");
    }
}

#[test]
fn the_exercises_of_the_book_work() {
    let mut exercises = 0;
    for page in fs::read_dir(workspace_root().join("docs/internals")).unwrap() {
        // The folder of the images has no text.
        let text = fs::read_to_string(page.unwrap().path()).unwrap_or_default();
        let blocks = text
            .split("```")
            .filter_map(|block| block.strip_prefix("text\n"));

        for commands in blocks.filter(|block| block.starts_with("# Type this into the demo")) {
            let folder = tempfile::tempdir().unwrap();
            let script = folder.path().join("script");
            fs::write(&script, commands).unwrap();

            let arguments = ["--script", script.to_str().unwrap()];
            let mut cluster = ClusterCommand::start(&folder, base_port(), &arguments);
            let status = cluster.wait();
            let errors: Vec<String> = cluster.errors.iter().collect();
            assert_eq!(status.code(), Some(0), "{commands}{errors:#?}");
            exercises += 1;
        }
    }
    assert_eq!(exercises, 6);
}

/// Starts a cluster with the binaries of the tests, which have all features. A script takes the
/// place of cargo, so nothing is compiled. Returns the arguments of that script too.
fn start_without_build(folder: &TempDir, more: &[&str]) -> (ClusterCommand, String) {
    let built = |name: &str, path: &Path| json!({"target": {"name": name}, "profile": {"test": false}, "executable": path});
    let server = built("raft-kv", &binaries().server);
    let client = built("raft-cli", &binaries().client);

    let cargo = folder.path().join("cargo");
    let script = format!("echo \"$@\" > \"$0.arguments\"\ncat <<'END'\n{server}\n{client}\nEND\n");
    write_script(&cargo, &script);

    let mut command = ClusterCommand::command(folder, base_port(), more);
    command.env("CARGO", &cargo);
    let mut cluster = ClusterCommand::spawn(command);
    cluster.line_that_begins("In another terminal:");

    let arguments = fs::read_to_string(cargo.with_extension("arguments")).unwrap();
    (cluster, arguments)
}

#[test]
fn the_etcd_api_is_not_compiled_by_default() {
    let folder = tempfile::tempdir().unwrap();
    let (_cluster, arguments) = start_without_build(&folder, &[]);

    assert!(arguments.contains("--no-default-features"), "{arguments}");
    assert!(!arguments.contains("etcd"), "{arguments}");
}

#[test]
#[ignore = "needs etcdctl"]
fn the_suggested_command_of_etcdctl_works() {
    let folder = tempfile::tempdir().unwrap();
    let (mut cluster, arguments) = start_without_build(&folder, &["--etcd"]);
    assert!(arguments.contains("--features=raft-kv/etcd"), "{arguments}");

    let suggested = cluster.line_that_begins("  etcdctl ");
    eventually("etcdctl to write", || {
        let words = suggested.split_whitespace().skip(1);
        let output = hermetic_command("etcdctl").args(words).output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(())
    });

    cluster.type_in("cli get colour");
    cluster.line_that_begins("red");
}

/// Runs `cargo xtask cluster`, which must fail.
fn run_expecting_failure(arguments: &[&str]) -> (Option<i32>, String) {
    let output = xtask()
        .arg("cluster")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(output.stdout.is_empty(), "{output:?}");
    (
        output.status.code(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn bad_arguments_and_busy_ports_are_reported_before_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let port = base_port().to_string();
    for arguments in [
        &["--nodes", "0"][..],
        &["--nodes", "10"],
        &["--base-port", "65534"],
        &["--base-port", "x"],
        &["--no"],
    ] {
        assert_eq!(run_expecting_failure(arguments).0, Some(2), "{arguments:?}");
    }

    let taken = TcpListener::bind(("127.0.0.1", port.parse::<u16>().unwrap() + 1)).unwrap();
    let (status, errors) =
        run_expecting_failure(&["--base-port", &port, "--data-dir", &path("busy")]);
    assert_eq!(status, Some(1));
    let busy = taken.local_addr().unwrap().port();
    assert!(
        errors.starts_with(&format!("error: port {busy} is in use")),
        "{errors}"
    );
    assert!(!Path::new(&path("busy")).exists());
    drop(taken);

    fs::create_dir(path("foreign")).unwrap();
    fs::write(path("foreign/precious"), "x").unwrap();
    let (status, errors) = run_expecting_failure(&[
        "--base-port",
        &port,
        "--data-dir",
        &path("foreign"),
        "--fresh",
    ]);
    assert_eq!(status, Some(1));
    assert!(
        errors.contains("was not made by `cargo xtask cluster`"),
        "{errors}"
    );
    assert!(Path::new(&path("foreign/precious")).exists());

    let (status, errors) = run_expecting_failure(&[
        "--base-port",
        &port,
        "--data-dir",
        &path("s"),
        "--script",
        &path("absent"),
    ]);
    assert_eq!(status, Some(1));
    assert!(
        errors.starts_with("error: cannot read the script"),
        "{errors}"
    );
}
