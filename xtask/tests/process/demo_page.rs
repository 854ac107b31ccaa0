//! The page of `cargo xtask cluster`, in a real browser.

use std::fs;

use serde_json::{Value, json};
use xtask::local::Client;
use xtask_process::hermetic_command;
use xtask_testing::http::Http;

use crate::browser::Browser;
use crate::cluster_command::{ClusterCommand, base_port};
use crate::harness::{WAIT_TIMEOUT, binaries, wait_for_text};

/// An expression for the lines under "What happened".
const EVENT_LINES: &str =
    "[...document.querySelectorAll('#story span')].map(line => line.textContent)";

/// An expression for the descriptions of the entries in the first row.
const FIRST_LOG: &str = "[...document.querySelector('#rows .log').children]\
                         .filter(box => !box.hidden && box.title).map(box => box.title)";

const TRANSACTION: &str = r#"{
    "if": [{"key": "a", "exists": false}],
    "then": [{"put": "a", "value": "1"}, {"txn": {"then": [{"delete": "b"}]}}]
}"#;

/// A running demo.
struct Demo {
    terminal: ClusterCommand,
    client: Client,
    /// The address of the page.
    address: String,
    base_port: u16,
    folder: tempfile::TempDir,
}

impl Demo {
    fn start(more: &[&str]) -> Demo {
        Demo::start_in(tempfile::tempdir().unwrap(), base_port(), more)
    }

    fn start_in(folder: tempfile::TempDir, base_port: u16, more: &[&str]) -> Demo {
        let binaries = binaries();
        let programs = binaries.server.parent().unwrap().to_str().unwrap();
        let arguments = [&["--programs", programs], more].concat();
        let mut terminal = ClusterCommand::start(&folder, base_port, &arguments);

        let mut line = |start| terminal.line_that_begins(start).replace(start, "");
        let endpoints = line("ready: ").split(',').map(str::to_owned).collect();
        let address = line("page: ");
        Demo {
            terminal,
            client: Client::new(&binaries.client, endpoints).with_timeout(WAIT_TIMEOUT),
            address,
            base_port,
            folder,
        }
    }

    fn cli(&self, arguments: &[&str]) {
        self.client.run(arguments).unwrap().success().unwrap();
    }

    /// Opens the page in a new browser, and waits until it shows a healthy cluster.
    fn open(&self) -> Browser {
        let browser = Browser::start();
        browser.open(&self.address);
        browser.wait_for_text("#verdict", "Healthy");
        browser
    }
}

/// Waits until an enabled button begins with a label, and presses it. Returns the whole label.
fn press(browser: &Browser, selector: &str, label: &str) -> String {
    let buttons = format!("[...document.querySelectorAll({})]", json!(selector));
    browser.wait_until(&format!(
        "{buttons}.some(button => {{
            window.pressed = button.getAttribute('aria-label') ?? button.textContent;
            if (!pressed.startsWith({}) || button.ariaDisabled === 'true') return false;
            button.focus();
            button.click();
            return true;
        }})",
        json!(label)
    ));
    browser.evaluate("pressed").as_str().unwrap().to_owned()
}

/// Presses the button of an exercise. Returns the node at the end of its label, if there is one.
fn press_step(browser: &Browser, label: &str) -> String {
    press(browser, "#exercise-do", label).replace(|c: char| !c.is_ascii_digit(), "")
}

fn press_in_row(browser: &Browser, label: &str, node: &str) {
    press(browser, "#rows button", &format!("{label}: node {node}"));
}

fn wait_for_result(browser: &Browser, text: &str) {
    browser.wait_for_text("#exercise-result", text);
}

fn open_exercise(browser: &Browser, number: usize) {
    let title = "document.querySelector('#exercise-title').textContent";
    while browser.evaluate(&format!("{title}.startsWith('Exercise {number}')")) == false {
        browser.click("#exercise-next");
    }
}

#[test]
#[ignore = "needs chromedriver"]
fn the_page_shows_nodes_and_kills_one() {
    let mut demo = Demo::start(&[]);
    let browser = demo.open();
    // The buttons work while a command of the terminal runs.
    let lock = "cli lock job -- sh -c 'while ! test -e \"$0\"; do sleep 0.1; done; echo ended'";
    let released = demo.folder.path().join("released");
    let lock = format!("{lock} '{}'", released.display());
    demo.terminal.type_in(&lock);
    browser.wait_for_text("#story", "put \"job/");

    // The second click of a double click must not restart the node.
    press_in_row(&browser, "Kill", "3");
    browser.wait_for_text("#rows tr:nth-child(3) th", "stopped, log as last seen");
    browser.evaluate("document.activeElement.dispatchEvent(new MouseEvent('click', {detail: 2}))");
    fs::write(released, "").unwrap();
    demo.terminal.line_that_begins("killed n3");
    demo.terminal.line_that_begins("ended");
    browser.wait_for_text("#verdict", "Degraded");

    // A process that is no member does not count for the quorum.
    demo.cli(&["member", "remove", "3"]);
    browser.wait_for_text("#verdict", "Healthy");
    press_in_row(&browser, "Isolate", "2");
    browser.wait_for_text("#verdict", "No quorum: 1 of 2 voters");

    browser.click("#write");
    browser.wait_for_text("#waiting", "The write of demo1 waits for a quorum");
    browser.wait_for_text("#rows tr:nth-child(3) th", "stopped, no voter");
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}

#[test]
#[ignore = "needs chromedriver"]
fn an_open_tab_never_shows_another_run_of_the_demo() {
    let mut demo = Demo::start(&[]);
    let browser = demo.open();
    browser.click("#write");
    browser.wait_for_text("#story", "The write of demo1 is committed");
    open_exercise(&browser, 2);

    demo.terminal.type_in("quit");
    demo.terminal.wait();
    let demo = Demo::start_in(demo.folder, demo.base_port, &["--fresh"]);

    // The new demo has the same port, and rejects the tab's token.
    wait_for_text("403 (Forbidden)", || {
        Ok(json!(browser.take_log()).to_string())
    });
    browser.wait_for_text("#verdict", "No cluster runs at this address");
    let shown = browser.evaluate("document.body.innerText").to_string();
    assert!(!shown.contains("Node 1"), "{shown}");

    // The new address differs only in its fragment.
    browser.open(&demo.address);
    browser.wait_for_text("#verdict", "Healthy");
    browser.wait_for_text("#exercise-title", "Exercise 1");
    let shown = browser.evaluate("document.body.innerText").to_string();
    assert!(!shown.contains("demo1"), "{shown}");

    press_in_row(&browser, "Write", "2");
    browser.wait_for_text("#story", "The write of demo1 is committed");
}

#[test]
#[ignore = "needs chromedriver"]
fn an_idle_page_adds_no_entry_and_a_test_write_has_its_own_name() {
    let demo = Demo::start(&[]);
    let browser = demo.open();
    browser.click("#write");
    browser.wait_until(&format!(
        "{FIRST_LOG}.some(entry => entry.includes('demo1'))"
    ));

    // A status page would add a test write within this many updates.
    browser.evaluate("performance.clearResourceTimings()");
    browser.wait_until("performance.getEntriesByType('resource').length > 25");
    // A busy machine may cause an election, and with it a retry.
    let last = format!("{FIRST_LOG}.findLast(entry => !/a new leader|a retry/.test(entry))");
    let entry = browser.evaluate(&last).to_string();
    assert!(entry.contains("demo1"), "{entry}");

    demo.cli(&["health"]);
    browser.wait_until(&format!(
        "{last}.includes('a test write of a health check')"
    ));
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}

#[test]
fn page_rejects_commands_without_its_token_or_origin() {
    let mut demo = Demo::start(&[]);
    let cluster = &mut demo.terminal;
    let rest = demo.address.strip_prefix("http://127.0.0.1:").unwrap();
    let (port, token) = rest.split_once("/#").unwrap();
    let nodes = cluster.nodes();
    let host = format!("127.0.0.1:{port}");
    let bearer = format!("Bearer {token}");
    let origin = format!("http://{host}");
    let page = Http::plain(&host);
    let send = |host: &str, origin: &str, bearer: &str, command: &str| {
        let page = page
            .with_header("Host", host)
            .with_header("Origin", origin)
            .with_header("Authorization", bearer);
        page.post("/do", command).unwrap().status
    };
    assert_eq!(send(&host, &origin, "", "kill 1"), 403);
    assert_eq!(send(&host, &origin, "Bearer 0", "kill 1"), 403);
    assert_eq!(send(&host, "http://evil.example", &bearer, "kill 1"), 403);
    assert_eq!(
        send("evil.example", "http://evil.example", &bearer, "kill 1"),
        403
    );
    assert_eq!(send(&host, &origin, &bearer, "cli get a"), 403);
    assert_eq!(send(&host, &origin, &bearer, "kill 1\nquit"), 403);
    let rebound = page.with_header("Host", "evil.example");
    assert_eq!(rebound.get("/feed?after=0").unwrap().status, 403);
    assert_eq!(page.get("/feed?after=0").unwrap().status, 403);
    assert_eq!(page.send("DELETE", "/", &[]).unwrap().status, 405);
    assert_eq!(cluster.nodes(), nodes, "a refused command did something");

    assert_eq!(send(&host, &origin, &bearer, "kill 1"), 200);
    cluster.line_that_begins("killed n1");
}

#[test]
#[ignore = "runs alone; needs chromedriver"]
fn the_exercises_explain_what_happens_at_full_speed() {
    let demo = Demo::start(&[]);
    let browser = demo.open();

    press_step(&browser, "Kill");
    press_step(&browser, "Restart");
    wait_for_result(&browser, "No. It heard of term");
    assert_eq!(browser.evaluate("document.activeElement.id"), "exercise-do");

    press_step(&browser, "Next exercise");
    let followers = press_step(&browser, "Write, and isolate");
    let follower = &followers[..1];
    wait_for_result(&browser, "that is not a quorum");
    browser.wait_for_text("#story", "stopped leading: it cannot reach a quorum");
    // The exercise and the story survive a reload.
    browser.reload();
    browser.wait_for_text("#story", "stopped leading: it cannot reach a quorum");
    // The exercise also survives the failure of another write.
    press_in_row(&browser, "Write", follower);
    browser.wait_for_text("#story", "gave up on the write of demo2: no leader");

    // The old leader has stepped down, so the client must retry. With only one follower, no other
    // node can win the election. So both attempts are committed.
    press_in_row(&browser, "Reconnect", follower);
    browser.wait_for_text("#story", "The write of demo1 is committed");
    press_step(&browser, "Reconnect");
    wait_for_result(&browser, "The quorum came back. Its leader had entry");
    browser.wait_for_text("#exercise-text", "The nodes recognize a retry");
    browser.wait_for_text("#story", "is committed: a retry of entry");
    browser.wait_for_text("#rows .log", "demo1 ↻");
    browser.wait_until(&format!(
        "{FIRST_LOG}.filter(entry => entry.endsWith('put \"demo1\"')).length === 1"
    ));

    press_step(&browser, "Next exercise");
    let old_leader = press_step(&browser, "Write, and isolate");
    wait_for_result(&browser, "The others elected a new leader");
    let hollow = format!("#rows tr:nth-child({old_leader}) .entry:not(.committed, .none)");
    browser.wait_for_text(&hollow, "demo3");
    let state = format!("#rows tr:nth-child({old_leader}) th");
    browser.wait_for_text(&state, "pre-candidate, isolated");
    press_in_row(&browser, "Write", &old_leader);
    browser.wait_for_text("#story", "The write of demo4 is committed");
    press_step(&browser, "Reconnect");
    wait_for_result(&browser, "It is gone");
    browser.wait_for_text("#story", "never committed: the leader has another log");

    press_step(&browser, "Next exercise");
    press_step(&browser, "Pause");
    press_step(&browser, "Resume");
    wait_for_result(&browser, "caught up");

    press_step(&browser, "Next exercise");
    let successor = press_step(&browser, "Make node");
    wait_for_result(&browser, &format!("Node {successor} won an ordinary"));
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}

#[test]
#[ignore = "needs chromedriver"]
fn an_exercise_follows_other_buttons_or_says_why_it_starts_over() {
    let demo = Demo::start(&[]);
    let browser = demo.open();

    // "Repair everything" does what the second step asks for.
    press_step(&browser, "Kill");
    wait_for_result(&browser, "a majority agreed");
    browser.click("#repair");
    browser.wait_for_text("#exercise-do", "Next exercise");

    // Killing the paused node does not.
    open_exercise(&browser, 4);
    let follower = press_step(&browser, "Pause");
    wait_for_result(&browser, "All three writes were committed");
    press_in_row(&browser, "Kill", &follower);
    wait_for_result(&browser, &format!("Node {follower} was stopped, which"));
    press_step(&browser, "Repair everything");

    // Let the exercise's own command fail.
    browser.evaluate(
        "(send => window.fetch = (url, options) => send(url, \
            url === 'do' ? {...options, body: options.body.replace(/^pause \\d/, 'pause 9')} : options) \
         )(fetch)",
    );
    press_step(&browser, "Pause");
    wait_for_result(&browser, "failed: there is no node 9");
}

#[test]
#[ignore = "needs chromedriver"]
fn killing_the_leader_in_the_terminal_begins_the_first_exercise() {
    let mut demo = Demo::start(&[]);
    let browser = demo.open();
    browser.wait_for_text("#exercise-do", "Kill node");

    demo.terminal.type_in("kill leader");
    wait_for_result(&browser, "a majority agreed");
    browser.wait_for_text("#exercise-do", "Restart node");
}

#[test]
#[ignore = "needs chromedriver"]
fn leadership_moves_to_a_restarted_node_in_slow_motion() {
    let demo = Demo::start(&["--slow"]);
    let browser = demo.open();
    open_exercise(&browser, 5);
    browser.wait_for_text("#exercise-do", "Make node");
    let label = browser.evaluate("document.querySelector('#exercise-do').textContent");
    let node = label.to_string().replace(|c: char| !c.is_ascii_digit(), "");

    press_in_row(&browser, "Kill", &node);
    press_step(&browser, "Repair everything");
    press_step(&browser, &format!("Make node {node}"));
    wait_for_result(&browser, &format!("Node {node} won an ordinary election"));

    let story = browser.evaluate(EVENT_LINES).to_string();
    assert!(!story.contains("failed"), "{story}");
}

/// Waits until the page lists a committed entry with this text. Returns its index.
fn wait_for_listed_entry(browser: &Browser, text: &str) -> u64 {
    let end = json!(format!(" is committed: {text}."));
    let line = format!("{EVENT_LINES}.find(line => line.endsWith({end}))");
    browser.wait_until(&format!("!!{line}"));

    let index = browser.evaluate(&format!("Number({line}.split(' ')[1])"));
    index.as_u64().unwrap()
}

/// An expression for the keys that the logs show below an index.
fn keys_at(index: u64) -> String {
    let column = format!(
        "[...document.querySelector('#indexes').children].findIndex(cell => cell.textContent === '{index}')"
    );
    format!(
        "[...document.querySelectorAll('#rows .log')].map(log => log.children[{column}]?.lastChild.textContent)"
    )
}

#[test]
#[ignore = "needs chromedriver"]
fn the_page_shows_the_writes_of_other_clients() {
    const HOSTILE: &str = "<img src=x onerror=alert(1)><img>";
    let mut demo = Demo::start(&[]);
    let browser = demo.open();

    let shown = |arguments: &[&str], text: &str, label: &str| {
        demo.cli(arguments);
        let index = wait_for_listed_entry(&browser, text);
        let keys = keys_at(index);
        browser.wait_until(&format!("{keys}.every(key => key === {})", json!(label)));
        index
    };
    let index = shown(&["put", "hello", "world"], r#"put "hello""#, "hello");
    shown(&["delete", "hello"], r#"delete "hello""#, "hello");
    shown(
        &["put", HOSTILE, "1"],
        &format!("put {HOSTILE:?}"),
        "…(1)><img>",
    );

    let file = demo.folder.path().join("transaction");
    fs::write(&file, TRANSACTION).unwrap();
    let text = r#"in one transaction, put "a", delete "b", depending on conditions"#;
    shown(&["txn", file.to_str().unwrap()], text, "a, b");

    assert_eq!(browser.evaluate("document.images.length"), 0);
    assert_eq!(
        browser.evaluate(&format!("/xtask/.test({EVENT_LINES})")),
        false
    );
    assert_eq!(browser.take_log(), Vec::<Value>::new());

    // The index is the one on the disk.
    demo.terminal.type_in("quit");
    demo.terminal.wait();
    let index = index.to_string();
    let dump = hermetic_command(binaries().server)
        .args(["log", "dump", "--from", &index, "--to", &index])
        .arg(demo.folder.path().join("data/n1"))
        .output()
        .unwrap();
    let entry = String::from_utf8(dump.stdout).unwrap();
    assert!(entry.contains(r#""put" keys={"key":"hello"}"#), "{entry}");
}

/// With `DEMO_IMAGES=1`, this renews the pictures in the README. `pngquant --force --ext .png`
/// compresses them.
#[test]
#[ignore = "needs chromedriver"]
fn an_exercise_shows_an_uncommitted_entry_in_slow_motion() {
    let demo = Demo::start(&["--nodes", "5", "--slow"]);
    let browser = demo.open();
    demo.cli(&["put", "hello", "world"]);

    open_exercise(&browser, 3);
    let old_leader = press_step(&browser, "Write, and isolate");
    wait_for_result(&browser, "The others elected a new leader");
    let hollow = format!("#rows tr:nth-child({old_leader}) .entry:not(.committed, .none)");
    browser.wait_for_text(&hollow, "demo1");

    if std::env::var_os("DEMO_IMAGES").is_some() {
        browser.wait_until(
            "document.querySelectorAll('#rows .entry:not(.committed, .none, [hidden])').length === 1",
        );
        for theme in ["light", "dark"] {
            // Between two heartbeats, the page shows no messages.
            browser.wait_until("document.querySelectorAll('#messages use').length > 2");
            browser.save_picture(theme);
        }
    }
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}
