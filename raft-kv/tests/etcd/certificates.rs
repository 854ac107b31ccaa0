//! The etcd API over TLS.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use xtask_process::hermetic_command;

use super::json_client::b64;
use crate::tls::Nodes;

/// Sends a request with curl, which speaks HTTP/2 if it can.
fn post(url: &str, arguments: &[&Path], body: &Value) -> Value {
    let mut curl = hermetic_command("curl");
    curl.args(["--silent", "--show-error", "--max-time", "30"]);
    for (option, file) in ["--cacert", "--cert", "--key"].iter().zip(arguments) {
        curl.arg(option).arg(file);
    }
    let output = curl
        .args(["--data", &body.to_string(), url])
        .output()
        .unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn requests_over_tls_need_a_certificate() {
    let nodes = Nodes::start(|config| config).await;
    let certificates = nodes.ca.user("admin");
    nodes
        .client(Some(certificates.clone()))
        .confirm_quorum()
        .await
        .unwrap();
    let (_, port) = nodes.cluster[&1].rsplit_once(':').unwrap();
    let url = format!("https://localhost:{port}/v3");
    spawn_blocking(move || {
        let [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map(|name| certificates.join(name));
        assert!(fs::exists(&ca).unwrap());
        let put = format!("{url}/kv/put");
        let list = format!("{url}/cluster/member/list");
        let body = json!({ "key": b64("a") });
        let rejected = post(&put, &[&ca], &body);
        assert_eq!(rejected["code"], 3, "{rejected}");
        let written = post(&put, &[&ca, &cert, &key], &body);
        assert_eq!(written["header"]["revision"], "2", "{written}");
        // Clients switch to the listed addresses, so these must use HTTPS.
        let members = post(&list, &[&ca, &cert, &key], &json!({}));
        let address = members["members"][0]["clientURLs"][0].as_str().unwrap();
        assert!(address.starts_with("https://"), "{members}");
    })
    .await
    .unwrap();
}
