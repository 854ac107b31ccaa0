//! A headless Chromium, controlled through chromedriver by plain HTTP and JSON (the W3C's WebDriver
//! protocol).

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use serde_json::{Value, json};
use xtask::cargo::workspace_root;
use xtask::local::wait_for;
use xtask_process::{Process, free_port, hermetic_command};
use xtask_testing::http::Http;

use crate::harness::WAIT_TIMEOUT;

/// A browser with one window. Dropping it closes it.
pub(crate) struct Browser {
    _driver: Process,
    http: Http,
    session: String,
}

impl Browser {
    /// Starts a browser.
    pub(crate) fn start() -> Browser {
        let port = free_port().unwrap();
        let driver = start_driver(port);

        // Chromium's sandbox does not work for root.
        let sandbox = rustix::process::geteuid()
            .is_root()
            .then_some("--no-sandbox");
        let arguments: Vec<&str> = [
            "--headless",
            "--disable-gpu",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--hide-scrollbars",
        ]
        .into_iter()
        .chain(sandbox)
        .collect();
        let mut browser = Browser {
            _driver: driver,
            http: Http::plain(&format!("127.0.0.1:{port}")),
            session: String::new(),
        };
        let wanted = json!({"capabilities": {"alwaysMatch": {
            // The browser does not know the CA of a test.
            "acceptInsecureCerts": true,
            "goog:chromeOptions": {"args": arguments},
            "goog:loggingPrefs": {"browser": "ALL"},
        }}});
        let session = browser.send_command("POST", "", &wanted);
        browser.session = format!("/{}", session["sessionId"].as_str().unwrap());
        // The size of the window includes its frame.
        let size = json!({"width": 1280, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        browser.devtools("Emulation.setDeviceMetricsOverride", &size);
        browser
    }

    fn send_command(&self, method: &str, command: &str, arguments: &Value) -> Value {
        let path = format!("/session{}{command}", self.session);
        let body = arguments.to_string();
        let response = self.http.send(method, &path, body.as_bytes()).unwrap();

        let text = response.text();
        assert_eq!(response.status, 200, "{method} {path} {body}: {text}");
        serde_json::from_str::<Value>(&text).unwrap()["value"].take()
    }

    /// Sends a command of the Chrome DevTools Protocol.
    fn devtools(&self, command: &str, parameters: &Value) {
        let command = json!({"cmd": command, "params": parameters});
        self.send_command("POST", "/goog/cdp/execute", &command);
    }

    pub(crate) fn open(&self, address: &str) {
        self.send_command("POST", "/url", &json!({"url": address}));
    }

    /// Evaluates a JavaScript expression.
    pub(crate) fn evaluate(&self, expression: &str) -> Value {
        let script = format!("return {expression}");
        self.send_command(
            "POST",
            "/execute/sync",
            &json!({"script": script, "args": []}),
        )
    }

    /// Waits until an expression is true.
    pub(crate) fn wait_until(&self, expression: &str) {
        let outcome = wait_for(expression, WAIT_TIMEOUT, || {
            anyhow::ensure!(
                self.evaluate(expression) == true,
                "{}",
                self.evaluate("document.body.innerText")
            );
            Ok(())
        });
        outcome.unwrap();
    }

    /// Waits until the first element that a CSS selector finds contains a text.
    pub(crate) fn wait_for_text(&self, selector: &str, text: &str) {
        self.wait_until(&format!(
            "document.querySelector({})?.textContent.includes({}) === true",
            json!(selector),
            json!(text)
        ));
    }

    pub(crate) fn reload(&self) {
        self.send_command("POST", "/refresh", &json!({}));
    }

    /// Clicks the element that a CSS selector finds.
    pub(crate) fn click(&self, selector: &str) {
        let found = self.send_command(
            "POST",
            "/element",
            &json!({"using": "css selector", "value": selector}),
        );
        let element = found
            .as_object()
            .unwrap()
            .values()
            .next()
            .unwrap()
            .as_str()
            .unwrap();
        self.send_command("POST", &format!("/element/{element}/click"), &json!({}));
    }

    /// Saves a picture of the window as the README's picture of the demo in this theme.
    pub(crate) fn save_picture(&self, theme: &str) {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": theme}]});
        self.devtools("Emulation.setEmulatedMedia", &media);
        let picture = self.send_command("GET", "/screenshot", &Value::Null);

        let path = workspace_root().join(format!("docs/guide/images/demo-{theme}.png"));
        let mut decoder = hermetic_command("base64")
            .arg("--decode")
            .stdin(Stdio::piped())
            .stdout(File::create(path).unwrap())
            .spawn()
            .unwrap();
        let mut input = decoder.stdin.take().unwrap();
        let encoded = picture.as_str().unwrap();
        input.write_all(encoded.as_bytes()).unwrap();
        drop(input);
        assert!(decoder.wait().unwrap().success());
    }

    /// The browser's log since the last call, for example a violation of the content security
    /// policy.
    pub(crate) fn take_log(&self) -> Vec<Value> {
        let log = self.send_command("POST", "/se/log", &json!({"type": "browser"}));
        log.as_array().unwrap().clone()
    }
}

/// Starts chromedriver, and waits until it listens.
///
/// The port is not 0, because then chromedriver takes an ephemeral port of IPv6, and exits if any
/// connection has the same port of IPv4.
fn start_driver(port: u16) -> Process {
    let mut command = hermetic_command("chromedriver");
    command
        .arg(format!("--port={port}"))
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut driver = Process::start(&mut command).expect("chromedriver is installed");

    let mut printed = String::new();
    let mut stdout = BufReader::new(driver.stdout.take().unwrap());
    while !printed.contains("started successfully") {
        let length = stdout.read_line(&mut printed).unwrap();
        assert!(length > 0, "chromedriver has ended:\n{printed}");
    }
    driver
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver closes the browser at the end of the session, but not if it is killed.
        if !self.session.is_empty() {
            // A test may be panicking already, so ignore an error.
            let path = format!("/session{}", self.session);
            let _ = self.http.send("DELETE", &path, b"");
        }
    }
}
