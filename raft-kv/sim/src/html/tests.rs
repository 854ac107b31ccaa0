//! Tests that the HTML page has the whole trace and needs no other files.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use serde_json::{Map, Value};

use super::page;
use crate::{Faults, Report, Setup, Violation, run_kv, trace_json};

/// A run with its whole trace.
static REPORT: LazyLock<Report> = LazyLock::new(|| {
    let mut setup = Setup::draw(3);
    setup.nodes = 3;
    setup.horizon = Duration::from_secs(5);
    setup.faults = "kill,power,partition,loss".parse::<Faults>().unwrap();
    run_kv(&setup, true)
});

/// Decodes a value like `model.js`.
fn unpack(value: &Value, data: &Value) -> Value {
    let Some(items) = value.as_array() else {
        return value.clone();
    };

    let rest = &items[1..];
    match items[0].as_i64().unwrap() {
        -1 => rest.iter().map(|item| unpack(item, data)).collect(),
        -2 => unpack(&data["values"][rest[0].as_u64().unwrap() as usize], data),
        shape => {
            let shape = data["shapes"][shape as usize].as_array().unwrap();
            let mut rest = rest.iter();
            let mut object = Map::new();
            for field in shape {
                let name = field[0].as_str().unwrap().to_owned();
                let value = match &field[1] {
                    Value::Null => unpack(rest.next().unwrap(), data),
                    word => word.clone(),
                };
                object.insert(name, value);
            }

            assert_eq!(rest.next(), None);
            Value::Object(object)
        }
    }
}

fn data(page: &str) -> Value {
    let (_, behind) = page.split_once("id=\"run\">").unwrap();
    let (data, _) = behind.split_once("</script>").unwrap();
    serde_json::from_str(data).unwrap()
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn complete_trace_has_every_step_and_does_not_change_the_run() {
    let plain = run_kv(&REPORT.setup, false);
    assert_eq!((plain.hash, plain.steps), (REPORT.hash, REPORT.steps));
    assert_eq!(REPORT.records.len() as u64, REPORT.steps);
    assert!(REPORT.records.iter().any(|record| record.state.is_some()));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn packed_records_decode_to_the_json_trace() {
    let data = data(&page(&REPORT));

    let mut written = Vec::new();
    trace_json::write(&REPORT.records, &mut written).unwrap();
    let text = String::from_utf8(written).unwrap();

    let first_step = data["about"]["first_step"].as_u64().unwrap();
    let mut time = 0;
    let mut states: BTreeMap<u64, Value> = BTreeMap::new();
    let mut packed = data["records"].as_array().unwrap().iter();
    for (step, line) in (first_step..).zip(text.lines()) {
        let line: Value = serde_json::from_str(line).unwrap();
        let mut record = unpack(packed.next().unwrap(), &data);
        let fields = record.as_object_mut().unwrap();

        time += fields.remove("since_ns").unwrap().as_u64().unwrap();
        fields.insert("time_ns".into(), time.into());
        fields.insert("step".into(), step.into());

        if let Some(node) = fields["node"].as_u64() {
            let state = states.entry(node).or_default();
            match &fields["state"] {
                Value::Object(changed) if state.is_null() => *state = changed.clone().into(),
                Value::Object(changed) => state.as_object_mut().unwrap().extend(changed.clone()),
                Value::Null => *state = Value::Null,
                unchanged => assert_eq!(unchanged, 0),
            }
            fields.insert("state".into(), state.clone());
        }

        assert_eq!(record, line);
    }

    assert_eq!(packed.next(), None);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn page_contains_the_violation_and_its_replay_command() {
    let mut report = REPORT.clone();
    report.violation = Some(Violation {
        invariant: "I0 nothing is wrong",
        what: "</script> was found".into(),
    });

    let page = page(&report);
    let about = &data(&page)["about"];
    assert_eq!(about["violation"]["what"], "</script> was found");
    let command = about["command"].as_str().unwrap();
    assert!(command.starts_with("cargo xtask sim --seed 3"), "{command}");
    assert!(command.contains("--exactly loss,partition,kill,power --horizon 5"));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn page_loads_no_external_resources() {
    let page = page(&REPORT);

    for outside in ["http:", "https:", "src=", "href=", "@import", "url(", "{{"] {
        assert!(!page.contains(outside), "{outside}");
    }
    assert_eq!(
        page.matches("<script").count(),
        page.matches("</script>").count()
    );
}
