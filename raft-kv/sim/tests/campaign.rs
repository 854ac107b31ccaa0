//! Tests that a resumed campaign of seeds has the same result as one without an interruption.

use serde_json::json;
use xtask_process::hermetic_command;

/// Resumes a campaign whose ten seeds have all run. Two of them are in the list with this name.
fn exit_code_of_resumed_campaign(list: Option<&str>) -> Option<i32> {
    let mut saved = json!({
        "first": 1, "end": 11, "commit": "a", "acknowledged": 9, "concurrent": 9,
        "failed": [], "inconclusive": [], "vacuous": [],
    });
    if let Some(list) = list {
        saved[list] = json!([3, 4]);
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, saved.to_string()).unwrap();

    let mut simulator = hermetic_command(env!("CARGO_BIN_EXE_raft-kv-sim"));
    simulator.args(["--seeds=10", "--resume"]).arg(file.path());
    simulator.output().unwrap().status.code()
}

#[test]
fn resumed_campaign_fails_on_saved_failed_inconclusive_or_vacuous_seeds() {
    assert_eq!(exit_code_of_resumed_campaign(None), Some(0));

    for list in ["failed", "inconclusive", "vacuous"] {
        assert_eq!(exit_code_of_resumed_campaign(Some(list)), Some(1), "{list}");
    }
}
