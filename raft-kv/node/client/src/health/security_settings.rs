//! Finds the security settings that differ between the members.

use std::collections::BTreeMap;

use raft_node_protocol::{AppError, Problem, ProblemKind, SettingValue};

use super::notes::format_node_names;
use crate::overview::{Member, Overview};

impl<E: AppError> Overview<E> {
    /// Describes each security setting that differs. Members that do not respond, or do not report
    /// their settings, are not compared.
    pub(super) fn differing_security_settings(&self) -> Vec<Problem> {
        let mut settings: BTreeMap<&str, BTreeMap<SettingValue, Vec<&Member<E>>>> = BTreeMap::new();
        for member in &self.members {
            if let Ok(status) = &member.status
                && let Some(reported) = status.security
                && self.is_member(member) != Some(false)
            {
                for (name, value) in reported.values() {
                    let members = settings.entry(name).or_default().entry(value);
                    members.or_default().push(member);
                }
            }
        }

        settings.retain(|_, values| values.len() > 1);
        let describe = |(name, values): (&str, BTreeMap<_, Vec<_>>)| {
            let groups: Vec<String> = values
                .iter()
                .map(|(value, members)| describe_group(*value, &format_node_names(members)))
                .collect();
            let text = format!("{name} differs: {}", groups.join(", and "));
            ProblemKind::SecuritySettingDiffers.with_text(text)
        };
        settings.into_iter().map(describe).collect()
    }
}

fn describe_group(value: SettingValue, nodes: &str) -> String {
    match value {
        SettingValue::Switch(true) => format!("it is on at {nodes}"),
        SettingValue::Switch(false) => format!("it is off at {nodes}"),
        SettingValue::Checksum(checksum) => format!("it has checksum {checksum:08x} at {nodes}"),
    }
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::{Advisor, SecuritySettings};

    use crate::failure::EndpointState;
    use crate::health::testing::{healthy_overview, status_mut};

    #[test]
    fn only_the_settings_that_members_report_are_compared() {
        let mut audited = SecuritySettings::default();
        audited.audit_log = true;
        let mut overview = healthy_overview();
        status_mut(&mut overview, 1).security = Some(audited);
        status_mut(&mut overview, 2).security = Some(audited);
        // Node 3 runs an older release.
        assert_eq!(overview.warnings(Advisor::default()), Vec::<String>::new());

        status_mut(&mut overview, 3).security = Some(SecuritySettings::default());
        let warning = "audit_log differs: it is off at node 3, and it is on at nodes 1, 2";
        assert_eq!(overview.warnings(Advisor::default()), [warning]);

        overview.members[2].status = Err(EndpointState::Silent);
        assert_eq!(overview.differing_security_settings(), []);
    }
}
