//! The page of `cargo xtask cluster`, in a real browser.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use serde_json::{Value, json};
use xtask::cargo::workspace_root;
use xtask::local::Client;
use xtask_process::hermetic_command;
use xtask_testing::http::Http;

use crate::browser::Browser;
use crate::cluster_command::{ClusterCommand, base_port};
use crate::harness::{WAIT_TIMEOUT, binaries, eventually};

/// An expression for the lines under "What happened".
const EVENT_LINES: &str =
    "[...document.querySelectorAll('#story span')].map(line => line.textContent)";

/// An expression for the explanation of an exercise's last step.
const LEARNED: &str = "document.querySelector('#lesson-learned').textContent";

/// An expression for the text on an exercise's button.
const BUTTON: &str = "document.querySelector('#lesson-do').textContent";

const TRANSACTION: &str = r#"{
    "if": [{"key": "a", "exists": false}],
    "then": [{"put": "a", "value": "1"}, {"txn": {"then": [{"delete": "b"}]}}]
}"#;

/// Starts a cluster. Returns the address of its page too.
fn start(folder: &tempfile::TempDir, more: &[&str]) -> (ClusterCommand, String) {
    let mut cluster = ClusterCommand::start(folder, base_port(), more);
    let line = cluster.line_that_begins("page: ");
    let address = line.strip_prefix("page: ").unwrap().to_owned();
    (cluster, address)
}

#[test]
#[ignore = "needs chromedriver"]
fn the_page_shows_nodes_and_kills_one() {
    let browser = Browser::start();
    let folder = tempfile::tempdir().unwrap();
    let (mut cluster, address) = start(&folder, &[]);
    browser.open(&address);
    let roles = "[...document.querySelectorAll('#rows th')].map(row => row.textContent)";
    browser.wait_until(&format!(
        "{roles}.length === 3 && {roles}.filter(row => row.endsWith('leader')).length === 1 \
         && {roles}.filter(row => row.endsWith('follower')).length === 2"
    ));
    // Below that is the status block of a node, in the style of its status page.
    browser.wait_until(
        "getComputedStyle(document.querySelector('#status .verdict') ?? document.body).display === 'flex'",
    );
    let leader = browser.evaluate("leader().id");
    browser.click(&format!("button[aria-label='Kill: node {leader}']"));
    browser.wait_until(&format!(
        "{roles}[{leader} - 1] === 'Node {leader} stopped'"
    ));
    cluster.line_that_begins(&format!("killed n{leader}"));
    let names_another = r"/(?:Healthy|Degraded): node (\d) leads/.exec(document.querySelector('#verdict').textContent)?.[1]";
    browser.wait_until(&format!(
        "![undefined, '{leader}'].includes({names_another})"
    ));
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}

#[test]
fn page_rejects_commands_without_its_token_or_origin() {
    let folder = tempfile::tempdir().unwrap();
    let (mut cluster, address) = start(&folder, &[]);
    let rest = address.strip_prefix("http://127.0.0.1:").unwrap();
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
    assert_eq!(send(&host, &origin, "", "kill all"), 403);
    assert_eq!(send(&host, &origin, "Bearer 0", "kill all"), 403);
    assert_eq!(send(&host, "http://evil.example", &bearer, "kill all"), 403);
    assert_eq!(
        send("evil.example", "http://evil.example", &bearer, "kill all"),
        403
    );
    assert_eq!(send(&host, &origin, &bearer, "cli get a"), 403);
    assert_eq!(send(&host, &origin, &bearer, "put a @/etc/passwd"), 403);
    let rebound = page.with_header("Host", "evil.example");
    assert_eq!(rebound.get("/feed?after=0").unwrap().status, 403);
    assert_eq!(page.send("DELETE", "/", &[]).unwrap().status, 405);
    assert_eq!(cluster.nodes(), nodes, "a refused command did something");

    assert_eq!(send(&host, &origin, &bearer, "kill leader"), 200);
    let killed = cluster.line_that_begins("killed n");
    cluster.type_in("wait leader");
    let leads = cluster.line_that_begins("n");
    assert_ne!(killed.strip_prefix("killed "), leads.strip_suffix(" leads"));
}

/// Runs the step of an exercise that takes the leader's quorum away and writes. Returns whether the
/// write arrived before the leader stepped down. If not, it repairs the cluster for another try.
fn try_write_without_quorum(browser: &Browser) -> bool {
    browser.wait_until(&format!("{BUTTON}.endsWith('and write')"));
    browser.click("#lesson-do");
    // The exercise either continues with its next step, or starts over.
    browser.wait_until("lesson.step === 1 || !lesson.then");
    if browser.evaluate("lesson.step") == 1 {
        return true;
    }

    browser.wait_until(&format!("{LEARNED}.startsWith('The write came too late')"));
    browser.wait_until(&format!("{BUTTON} === 'Repair everything'"));
    browser.click("#lesson-do");
    false
}

/// Repeats that step as the page advises, because a write can be late on an overloaded machine.
/// The page writes the values 1, 2, 3 and so on, and `first_value` is its next one. Returns the
/// value that was in time.
fn write_without_quorum(browser: &Browser, first_value: u64) -> u64 {
    let writes_in_log = "[...entries.values()].filter(({ label, index, term }) => \
                         label === 'demo' && termAt(leader(), index) === term).length";

    for value in first_value..first_value + 3 {
        // A test clicks so fast that the page may not show the previous write yet.
        browser.wait_until(&format!("!!leader() && {writes_in_log} >= {value} - 1"));
        if try_write_without_quorum(browser) {
            return value;
        }
        println!("the write of {value} came too late");
    }
    panic!("three writes came too late");
}

#[test]
#[ignore = "runs alone; needs chromedriver"]
fn an_exercise_shows_a_write_that_waits_for_a_majority() {
    let browser = Browser::start();
    let folder = tempfile::tempdir().unwrap();
    let (mut cluster, address) = start(&folder, &[]);
    browser.open(&address);
    browser.wait_until("!!leader() && connected().length === 3");
    // Wait until the page's client has a session. Otherwise its registration would be the first
    // uncommitted entry.
    let leader = Http::plain(browser.evaluate("leader().address").as_str().unwrap());
    eventually("the session of the page", || {
        let metrics = leader.get("/metrics")?.text();
        anyhow::ensure!(metrics.contains("\nraft_kv_sessions 1\n"), "{metrics}");
        Ok(())
    });
    browser.click("#lesson-next");
    let value = write_without_quorum(&browser, 1);
    browser.wait_until(&format!("{LEARNED}.startsWith('The new box is hollow')"));
    // The exercise continues after a reload.
    browser.evaluate("location.reload()");
    browser.wait_until(&format!("{BUTTON}.startsWith('Reconnect')"));
    browser.click("#lesson-do");
    browser.wait_until(&format!("{LEARNED}.startsWith('The quorum is back')"));
    cluster.type_in("cli get demo");
    cluster.line_that_begins(&value.to_string());
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}

/// Asks the page about a faked cluster: node 2 leads in term 2. Node 1 was the leader of term 1,
/// now has this role, and has one uncommitted entry.
fn is_first_step_of_third_exercise_done(browser: &Browser, role: &str) -> bool {
    let script = format!(
        "(() => {{
            const real = all();
            const [old, current] = [nodes.get(1), nodes.get(2)];
            nodes.clear();
            nodes.set(1, {{ ...old, role: '{role}', term: 1, commit: 5, last: 6, isolated: true }});
            nodes.set(2, {{ ...current, role: 'leader', term: 2 }});

            const [_title, firstStep] = LESSONS[2];
            const isDone = firstStep.done({{ leader: 1, term: 1, last: 5 }});

            nodes.clear();
            for (const node of real) nodes.set(node.id, node);
            return isDone;
        }})()"
    );
    browser.evaluate(&script) == true
}

/// On an overloaded machine, the leader can step down before the exercise's write arrives.
#[test]
#[ignore = "needs chromedriver"]
fn an_exercise_starts_over_if_its_write_comes_too_late() {
    let browser = Browser::start();
    let folder = tempfile::tempdir().unwrap();
    let (_cluster, address) = start(&folder, &[]);
    browser.open(&address);
    browser.wait_until("!!leader() && connected().length === 3");

    // The page sends its other commands, but no write.
    browser.evaluate(
        "(send => { \
            command = (...lines) => send(...lines.filter(line => !line.startsWith('put'))) \
         })(command)",
    );

    // The second and the third exercise write to a leader without a quorum.
    for exercise in 2..=3 {
        browser.click("#lesson-next");
        let was_in_time = try_write_without_quorum(&browser);
        assert!(!was_in_time, "exercise {exercise} went on without a write");
        browser.wait_until(&format!("{BUTTON}.endsWith('and write')"));
    }

    // The page may not know what an old leader's uncommitted entry contains. The third exercise
    // waits for its write only while that node leads.
    assert!(!is_first_step_of_third_exercise_done(&browser, "leader"));
    assert!(is_first_step_of_third_exercise_done(&browser, "follower"));

    // An exercise does not begin while a write has no answer. Fake the feed's events for one.
    browser.evaluate("tellWrite({at: Date.now(), write: 'asked', key: 'demo', value: '2'})");
    browser.wait_until(&format!(
        "{BUTTON} === '' && document.body.innerText.includes('An earlier write has no answer')"
    ));
    browser.evaluate("tellWrite({at: Date.now(), write: 'done', key: 'demo', value: '2'})");
    browser.wait_until(&format!("{BUTTON}.endsWith('and write')"));
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}

/// A client for the cluster whose page is open.
fn client_of(browser: &Browser) -> Client {
    let endpoints = browser.evaluate("all().map(node => node.address)");
    let endpoints = serde_json::from_value(endpoints).unwrap();
    Client::new(&binaries().client, endpoints).with_timeout(WAIT_TIMEOUT)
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
    let browser = Browser::start();
    let folder = tempfile::tempdir().unwrap();
    let (mut cluster, address) = start(&folder, &[]);
    browser.open(&address);
    browser.wait_until("!!leader() && connected().length === 3");

    let client = client_of(&browser);
    let shown = |arguments: &[&str], text: &str, label: &str| {
        client.run(arguments).unwrap().success().unwrap();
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

    let file = folder.path().join("transaction");
    fs::write(&file, TRANSACTION).unwrap();
    let text = r#"in one transaction, put "a", delete "b", depending on conditions"#;
    shown(&["txn", file.to_str().unwrap()], text, "a, b");

    assert_eq!(browser.evaluate("document.images.length"), 0);
    assert_eq!(
        browser.evaluate(&format!("/xtask/.test({EVENT_LINES})")),
        false
    );
    assert_eq!(browser.take_log(), Vec::<Value>::new());

    // A flood of writes shares a line. Real writes could not be fast enough on a busy machine.
    let flood = "for (let index = 1; index <= 99; index++) tellEntry({at: 2e12, index, text: 'x'})";
    let after = browser.evaluate(&format!("(() => {{ {flood}; return {EVENT_LINES}; }})()"));
    assert_eq!(after[0], "More writes are committed, up to entry 99: x.");
    assert_eq!(after[1], "Entry 10 is committed: x.");

    // The index is the one on the disk.
    cluster.type_in("quit");
    cluster.wait();
    let index = index.to_string();
    let dump = hermetic_command(binaries().server)
        .args(["log", "dump", "--from", &index, "--to", &index])
        .arg(folder.path().join("data/n1"))
        .output()
        .unwrap();
    let entry = String::from_utf8(dump.stdout).unwrap();
    assert!(entry.contains(r#""put" keys={"key":"hello"}"#), "{entry}");
}

/// Saves a picture for the README.
fn save_picture(browser: &Browser, theme: &str) {
    let path = workspace_root().join(format!("docs/guide/images/demo-{theme}.png"));
    let mut decoder = hermetic_command("base64")
        .arg("--decode")
        .stdin(Stdio::piped())
        .stdout(fs::File::create(path).unwrap())
        .spawn()
        .unwrap();
    let mut input = decoder.stdin.take().unwrap();
    input
        .write_all(browser.screenshot(theme).as_bytes())
        .unwrap();
    drop(input);
    assert!(decoder.wait().unwrap().success());
}

/// With `DEMO_IMAGES=1`, this renews the pictures in the README. `pngquant --force --ext .png`
/// compresses them.
#[test]
#[ignore = "needs chromedriver"]
fn an_exercise_shows_how_an_uncommitted_entry_is_lost() {
    let browser = Browser::start();
    let folder = tempfile::tempdir().unwrap();
    let (_cluster, address) = start(&folder, &["--nodes", "5", "--slow"]);
    let wait_for_story = |text: &str| {
        browser.wait_until(&format!(
            "document.querySelector('#story').textContent.includes('{text}')"
        ));
    };
    browser.open(&address);
    browser.wait_until("!!leader() && connected().length === 5");
    browser.click("#write");
    wait_for_story("demo = 1 is committed");
    let put = client_of(&browser).run(&["put", "hello", "world"]);
    put.unwrap().success().unwrap();
    wait_for_listed_entry(&browser, r#"put "hello""#);
    browser.click("#lesson-next");
    browser.click("#lesson-next");
    let value = write_without_quorum(&browser, 2);
    // The isolated leader has an entry that the others do not have. They elect another leader.
    browser.wait_until(&format!("{LEARNED}.startsWith('Node ')"));
    wait_for_story(&format!("demo = {value} is committed"));
    browser.wait_until(
        "[...document.querySelectorAll('#rows .entry:not(.committed) span')].some(key => key.textContent === 'demo')",
    );
    if std::env::var_os("DEMO_IMAGES").is_some() {
        browser.wait_until("!connected().some(hollow)");
        for theme in ["light", "dark"] {
            // Between two heartbeats, the page shows no messages.
            browser.wait_until("document.querySelectorAll('#messages use').length > 2");
            save_picture(&browser, theme);
        }
    }
    browser.wait_until(&format!("{BUTTON}.startsWith('Reconnect')"));
    browser.click("#lesson-do");
    browser.wait_until(&format!("{LEARNED}.startsWith('It is gone')"));
    // The isolated leader may also have appended the test write of a health check.
    wait_for_story("never committed: the leader has another log");
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}
