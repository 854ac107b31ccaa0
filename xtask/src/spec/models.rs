//! Visits all states of the small clusters in `raft-core/spec/models.toml`.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use toml::Value;

use super::tlc::{self, Tlc};
use crate::cargo;

pub(super) const LIST: &str = "raft-core/spec/models.toml";

const PROPERTIES: &str = "ElectionSafety LogMatching LeaderCompleteness StateMachineSafety \
    LostLogMatching LeaderCanHeal ReadsAreCurrent ProofNeedsFork AcksAreTrue";

/// The length of a random walk.
const WALK_STEPS: u32 = 100;

/// An entry of the list. The list explains the fields.
#[derive(Clone, Deserialize)]
pub(super) struct Model {
    #[serde(default)]
    pub(super) ci: bool,
    #[serde(default)]
    replace: BTreeMap<String, String>,
    violates: Option<String>,
    holds: Option<Vec<String>>,
    script: Option<String>,
    only: Option<String>,
    walks: Option<u64>,
    #[serde(flatten)]
    constants: BTreeMap<String, Value>,
}

/// Reads the models, by name.
pub(super) fn read() -> Result<BTreeMap<String, Model>> {
    let text = std::fs::read_to_string(cargo::workspace_root().join(LIST))
        .with_context(|| format!("cannot read {LIST}"))?;
    let mut models: BTreeMap<String, Model> = toml::from_str(&text).context(LIST)?;

    let defaults = models
        .remove("default")
        .with_context(|| format!("{LIST} has no [default]"))?;
    for model in models.values_mut() {
        let own = std::mem::replace(&mut model.constants, defaults.constants.clone());
        model.constants.extend(own);
    }

    Ok(models)
}

impl Model {
    /// Runs TLC, which must find a counterexample if the model names a property, and else none.
    pub(super) fn check(&self, tlc: &Tlc, name: &str, shows_counterexample: bool) -> Result<()> {
        let begun = Instant::now();
        let walks = self
            .walks
            .map(|walks| format!("-depth {WALK_STEPS} -simulate num={walks}"));
        let options = walks.unwrap_or_default();
        let module = if self.script.is_some() {
            "Scripts"
        } else {
            "Shortcuts"
        };
        let printed = tlc.run(&Tlc::folder(name)?, module, &self.config(), &options)?;

        let result = match &self.violates {
            // Random walks do not visit all states, so TLC reports their success differently.
            None if self.walks.is_some() && tlc::has_walked(&printed) => {
                "no violation on random walks".to_owned()
            }
            None if tlc::has_completed(&printed) => {
                let mut parts = printed.rsplit(" states generated, ");
                let states = parts.next().and_then(|rest| rest.split(' ').next());
                format!("no violation in {} states", states.unwrap_or_default())
            }
            None => bail!("{printed}\nTLC has found an error in the model {name}; see above"),
            Some(property) => {
                let found = printed.split_once(&format!("Invariant {property} is violated."));
                let Some((_, steps)) = found else {
                    bail!("{printed}\nthe model {name} should violate {property}; see above");
                };

                if shows_counterexample {
                    println!("{steps}");
                }

                // The first state of a counterexample is the initial one, which is not a step.
                let steps = steps.matches("\nState ").count().saturating_sub(1);
                format!("violates {property} at step {steps}, as it should")
            }
        };

        println!("   {name:<32} {result} ({} s)", begun.elapsed().as_secs());

        // The wrong rule must be the cause of the violation, and not the script.
        if self.script.is_some()
            && let Some(property) = &self.violates
        {
            let control = Model {
                replace: BTreeMap::new(),
                violates: None,
                holds: Some(vec![property.clone()]),
                ..self.clone()
            };
            control.check(tlc, &format!("{name}-control"), false)?;
        }
        Ok(())
    }

    fn config(&self) -> String {
        let properties = match (&self.violates, &self.holds) {
            (Some(property), _) => property.clone(),
            (None, Some(properties)) => properties.join(" "),
            (None, None) => PROPERTIES.to_owned(),
        };
        let mut config = match &self.script {
            Some(script) => {
                format!("INIT ScriptInit\nNEXT ScriptNext\nCONSTANT Script <- {script}\n")
            }
            None => "INIT ModelInit\nNEXT ModelNext\n".to_owned(),
        };
        config += &format!(
            "INVARIANTS {properties}\nCONSTANTS\nNone = None\nFirstMembership <- ModelMembership\n"
        );

        for (name, value) in &self.constants {
            // Only nodes without quotes are interchangeable for TLC. A script has to name them.
            let is_text = name == "Features" || self.script.is_some();
            let quote = if is_text { "\"" } else { "" };
            config += &format!("{name} = {}\n", in_tla(value, quote));
        }
        for (rule, wrong) in &self.replace {
            config += &format!("{rule} <- {wrong}\n");
        }
        if let Some(condition) = &self.only {
            config += &format!("CONSTRAINT {condition}\n");
        }

        // Two nodes have different parts in a model, and TLC fails if no nodes are interchangeable.
        let nodes = self.constants.get("Nodes").and_then(Value::as_array);
        let is_complete = self.walks.is_none() && self.script.is_none();
        if is_complete && nodes.is_some_and(|nodes| nodes.len() > 2) {
            config += "SYMMETRY Symmetry\n";
        }

        config
    }
}

/// Writes a value in TLA+. An array becomes a set.
fn in_tla(value: &Value, quote: &str) -> String {
    match value {
        Value::Array(values) => {
            let values: Vec<_> = values.iter().map(|value| in_tla(value, quote)).collect();
            format!("{{{}}}", values.join(", "))
        }
        Value::String(name) => format!("{quote}{name}{quote}"),
        other => other.as_integer().unwrap_or_default().to_string(),
    }
}
