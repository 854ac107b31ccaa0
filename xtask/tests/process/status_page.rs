//! The status page of real nodes, in a real browser.

use crate::browser::Browser;
use crate::harness::{WAIT_TIMEOUT, prepared, started};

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

/// Waits until the first element that a selector finds has a text.
fn wait_for_text(browser: &Browser, selector: &str, text: &str) {
    browser.wait_until(&format!(
        "document.querySelector({selector:?})?.textContent.includes({text:?}) === true"
    ));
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
    wait_for_text(&browser, ".value", "red");

    // An update shows the new value, and keeps what the visitor is typing.
    browser.evaluate("document.querySelector('input').value = 'ONERROR'");
    cluster.put("app/colour", "blue");
    wait_for_text(&browser, ".value", "blue");
    assert_eq!(
        browser.evaluate("document.querySelector('input').value"),
        "ONERROR"
    );

    browser.click(".history .other a");
    wait_for_text(&browser, ".value", "red");

    browser.evaluate("document.querySelector('input').value = 'ONERROR'");
    browser.evaluate("document.querySelector('form').requestSubmit()");
    wait_for_text(&browser, ".found", hostile);
    browser.click(".found a");
    wait_for_text(&browser, ".path", &format!(r"app/{hostile}\xe2\x80\xae"));
    wait_for_text(&browser, ".value", hostile);
    assert_eq!(browser.evaluate("document.images.length"), 0);

    let complaints = browser.take_log();
    assert!(complaints.is_empty(), "{complaints:?}");
}
