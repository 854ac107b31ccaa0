//! Recognizes a split brain in the statuses of the nodes.

use raft_node_protocol::AppError;

use crate::failure::EndpointState;
use crate::overview::{Overview, are_rival_leaders};

impl<E: AppError> Overview<E> {
    /// Describes a split brain, if there is one: the nodes belong to two clusters, or two of them
    /// lead independently. Then clients with the same endpoints may see different data.
    pub fn split_brain(&self) -> Option<String> {
        let evidence = self
            .describe_two_clusters()
            .or_else(|| self.describe_two_leaders())?;
        Some(format!("split brain: {evidence}"))
    }

    /// Names the addresses of two clusters, if both respond. The text takes no side, because the
    /// client stays with the cluster that responded first, which may be the outdated one.
    fn describe_two_clusters(&self) -> Option<String> {
        let mut first = Vec::new();
        let mut others = Vec::new();
        for member in &self.members {
            match &member.status {
                Ok(status) if !status.is_forming() => first.push(member.address.as_str()),
                Err(EndpointState::OtherCluster) => others.push(member.address.as_str()),
                _ => {}
            }
        }

        if first.is_empty() || others.is_empty() {
            return None;
        }
        Some(format!(
            "one cluster answers at {}, and another at {}",
            first.join(", "),
            others.join(", ")
        ))
    }

    /// Names two rival leaders with their addresses, because a copy has the id of its original.
    fn describe_two_leaders(&self) -> Option<String> {
        for (position, first) in self.members.iter().enumerate() {
            for second in self.members.iter().skip(position + 1) {
                if let (Ok(a), Ok(b)) = (&first.status, &second.status)
                    && are_rival_leaders(a, b)
                {
                    return Some(format!(
                        "node {} at {} and node {} at {} both lead",
                        a.id, first.address, b.id, second.address
                    ));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::NodeRole;

    use crate::health::testing::{healthy_overview, status_mut};

    #[test]
    fn two_leaders_are_a_split_brain_unless_one_is_deposed() {
        let mut overview = healthy_overview();
        status_mut(&mut overview, 3).role = NodeRole::Leader;
        let summary = overview.health().summary();
        assert_eq!(
            summary,
            "split brain: node 1 at n1:1 and node 3 at n3:1 both lead"
        );

        status_mut(&mut overview, 3).term = 3;
        assert!(overview.health().is_healthy());
    }
}
