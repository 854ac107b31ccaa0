//! The status page of real nodes, in a real browser.

use std::fs;

use serde_json::{Value, json};

use crate::browser::Browser;
use crate::harness::{WAIT_TIMEOUT, prepared, started};
use crate::tls::run_certs_command;

/// Waits until the first line of the page matches, and the table has a row for each of three
/// members.
fn wait_for_verdict(browser: &Browser, pattern: &str) {
    browser.wait_until(&format!(
        "/{pattern}/.test(document.querySelector('.verdict').textContent) \
         && document.title === document.querySelector('.verdict').textContent \
         && document.querySelectorAll('tbody tr').length === 3"
    ));
}

/// The page is loaded once, and updates itself.
#[test]
#[ignore = "needs chromedriver"]
fn status_page_updates_itself_when_nodes_fail() {
    let browser = Browser::start();
    let mut cluster = prepared(3);
    cluster.start(3).unwrap();
    browser.open(&format!("http://{}/", cluster.endpoint(3)));
    wait_for_verdict(
        &browser,
        "No cluster yet: waiting for nodes 1, 2 to form the cluster",
    );

    cluster.start(1).unwrap();
    cluster.start(2).unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    wait_for_verdict(&browser, r"● Healthy: node \d leads, 3 of 3 voters answer");
    browser.wait_until("document.querySelectorAll('.findings li').length === 0");

    cluster.kill(1);
    wait_for_verdict(
        &browser,
        r"▲ Degraded: node [23] leads, 2 of 3 voters answer",
    );
    let finding = "document.querySelector('.findings')?.innerText";
    browser.wait_until(&format!("{finding}.includes('ode 1 does not answer')"));
    browser.wait_until(&format!(
        "{finding}.includes('raft-kv serve --id 1 --listen {}')",
        cluster.endpoint(1)
    ));
    browser.wait_until(
        r"/last (heard from it|answered) \d+ s ago/.test(document.querySelector('tr.silent').innerText)",
    );

    // The page is updated every second. Selected text stays selected.
    browser.click(".findings .copy");
    let response = browser.evaluate("document.querySelector('caption').innerText");
    browser.wait_until(&format!(
        "document.querySelector('caption').innerText !== {response} \
         && getSelection().toString().startsWith('raft-kv serve --id 1')"
    ));

    cluster.kill(2);
    wait_for_verdict(
        &browser,
        "✕ Does not work: there is no leader; only 1 of 3 voters answer",
    );
    // A violation of the content security policy would be in the log.
    let complaints = browser.take_log();
    assert!(complaints.is_empty(), "{complaints:?}");

    cluster.kill(3);
    browser.wait_until(r"/Node 3 has not answered since \d\d:\d\d/.test(document.body.innerText)");
    // The last table stays visible.
    browser.wait_until("document.querySelectorAll('tbody tr').length === 3");
}

#[test]
#[ignore = "needs chromedriver"]
fn web_ui_shows_a_key_and_its_history() {
    let browser = Browser::start();
    let cluster = started(1);
    let hostile = "<img src=x onerror=alert(1)>";
    cluster.put("app/colour", "red");
    cluster.put(&format!("app/{hostile}\u{202e}"), hostile);

    browser.open(&format!("http://{}/", cluster.endpoint(1)));
    browser.click("header a[href='/keys']");
    browser.click(".tree .folder");
    browser.click(".tree a[href$='colour']");
    browser.wait_for_text(".value", "red");

    // An update shows the new value, and keeps what the visitor is typing.
    browser.evaluate("document.querySelector('input').value = 'ONERROR'");
    cluster.put("app/colour", "blue");
    browser.wait_for_text(".value", "blue");
    assert_eq!(
        browser.evaluate("document.querySelector('input').value"),
        "ONERROR"
    );

    browser.click(".history .other a");
    browser.wait_for_text(".value", "red");

    browser.evaluate("document.querySelector('input').value = 'ONERROR'");
    browser.evaluate("document.querySelector('form').requestSubmit()");
    browser.wait_for_text(".found", hostile);
    browser.click(".found a");
    browser.wait_for_text(".path", &format!(r"app/{hostile}\xe2\x80\xae"));
    browser.wait_for_text(".value", hostile);
    assert_eq!(browser.evaluate("document.images.length"), 0);

    let complaints = browser.take_log();
    assert!(complaints.is_empty(), "{complaints:?}");
}

#[test]
#[ignore = "needs chromedriver"]
fn an_update_keeps_the_focus_on_its_key_and_long_keys_are_not_cut() {
    let browser = Browser::start();
    let cluster = started(1);
    let pod = |name| format!("pods/checkout-service-deployment-of-the-shop-7d9f8b6c5d-{name}");
    cluster.put(&pod("bbbbb"), "1");
    cluster.put(&pod("ccccc"), "1");
    browser.open(&format!("http://{}/keys?folder=pods/", cluster.endpoint(1)));

    for (list, added) in [(".tree", "aaaaa"), (".values", "00000")] {
        let link = format!("document.querySelector(\"{list} a[href$='bbbbb']\")");
        browser.evaluate(&format!("(window.focused = {link}).focus()"));
        cluster.put(&pod(added), "1");
        browser.wait_for_text(list, added);

        let is_kept = format!("document.activeElement === focused && focused === {link}");
        assert_eq!(browser.evaluate(&is_kept), true, "{list}");
    }

    let cut = "[...document.querySelectorAll('.tree a, .tree bdi, .values td')]\
               .filter(part => part.scrollWidth > part.clientWidth).length";
    assert_eq!(browser.evaluate(cut), 0);
    assert_eq!(browser.take_log(), Vec::<Value>::new());
}

#[test]
#[ignore = "needs chromedriver"]
fn the_locks_tab_finds_a_new_lock_in_a_store_that_needs_several_scans() {
    let browser = Browser::start();
    let cluster = started(1);

    // One request scans at most 32 MiB of keys.
    let file = cluster.path("transaction");
    for batch in 0..68 {
        let put = |number| json!({"put": format!("k{batch}-{number:k<4090}"), "value": ""});
        let steps: Value = (0..128).map(put).collect();
        fs::write(&file, json!({"then": steps}).to_string()).unwrap();
        cluster.cli(&["txn", file.to_str().unwrap()]);
    }

    let address = format!("http://{}/locks", cluster.endpoint(1));
    browser.open(&address);
    browser.wait_until("document.querySelector('h2').textContent === '0 locks and elections'");
    assert_eq!(browser.evaluate("location.href"), address);

    let granted = cluster.client().json(&["lease", "grant", "10m"]).unwrap();
    let lease = granted["lease"].as_str().unwrap();
    let key = format!("a-job/{}", lease.trim_start_matches('0'));
    cluster.cli(&["put", &key, "", "--lease", lease]);
    browser.reload();
    browser.wait_for_text(".locks", "a-job");
}

#[test]
#[ignore = "needs chromedriver"]
fn web_ui_removes_its_data_when_the_login_is_revoked() {
    let browser = Browser::start();
    let mut cluster = prepared(1);
    let certificates = cluster.path("certs");
    for arguments in [&["ca"][..], &["node", "1"], &["client", "admin"]] {
        run_certs_command(&certificates, arguments);
    }
    cluster.use_tls(certificates.clone());
    cluster.start_all().unwrap();

    let admin = cluster.client().with_tls(certificates.join("admin"));
    let admin = admin.with_timeout(WAIT_TIMEOUT);
    let cli = |arguments: &[&str]| admin.run(arguments).unwrap().success().unwrap();
    cli(&["put", "app/password", "swordfish"]);
    cli(&["user", "add", "web", "--allow", "r:app/*"]);
    let token = cli(&["user", "token", "web"]);

    let password: String = token.trim().bytes().map(|b| format!("%{b:02x}")).collect();
    let node = cluster.endpoint(1);
    browser.open(&format!(
        "https://web:{password}@{node}/keys?key=app/password"
    ));
    browser.wait_for_text(".value", "swordfish");
    // The page's own requests have the login too.
    cli(&["put", "app/password", "swordfish 2"]);
    browser.wait_for_text(".value", "swordfish 2");

    cli(&["user", "remove", "web"]);
    browser.wait_for_text(".lost:not([hidden])", "Your login is no longer valid");
    let page = browser.evaluate("document.documentElement.outerHTML");
    for secret in ["swordfish", "password"] {
        assert!(!page.to_string().contains(secret), "{page}");
    }
}
