//! Runs the commands of `docs/guide/etcd.md`.

use std::process::Stdio;

use tokio::task::spawn_blocking;
use xtask_process::hermetic_command;

use super::compatibility_edge_cases::single_node;

const DOCUMENT: &str = include_str!("../../../docs/guide/etcd.md");

/// The code in the first block of this kind after a heading.
fn block(heading: &str, kind: &str) -> &'static str {
    let (_, chapter) = DOCUMENT.split_once(heading).expect("the heading");
    let (_, code) = chapter
        .split_once(&format!("```{kind}\n"))
        .expect("a block");
    code.split_once("```").expect("its end").0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl, etcdctl"]
async fn the_commands_in_the_etcd_document_print_the_documented_output() {
    let (_nodes, etcd) = single_node().await;
    let commands = block("## Try it", "sh").replace("127.0.0.1:7101", &etcd.address);
    let mut shell = hermetic_command("sh");
    shell.args(["-euc", &commands]).stdin(Stdio::null());
    let output = spawn_blocking(move || shell.output().unwrap())
        .await
        .unwrap();
    let printed = output.stdout;
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        String::from_utf8_lossy(&printed),
        block("## Try it", "text"),
        "{errors}"
    );
}
