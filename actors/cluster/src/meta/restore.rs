//! Derives the metadata of a restored cluster from that in a backup. The new cluster has its own id
//! and members. It drops pending notifications and the mapping to ClickHouse shards, because they
//! belong to the old cluster, which may still be running.

use std::collections::BTreeMap;

use serde_json::json;
use tallymesh_protocol::time::rfc3339;

use super::{Member, MetaState, Placement};
use crate::bootstrap::NodeDescriptor;

impl MetaState {
    /// Returns the metadata for a restored cluster, in which a single node has every shard.
    /// `backup` is the name of the backup.
    #[must_use]
    pub fn restored(
        mut self,
        cluster_id: &str,
        me: NodeDescriptor,
        backup: &str,
        at_ms: i64,
    ) -> Self {
        let number = me.node.member();
        let before = std::mem::replace(&mut self.cluster_id, cluster_id.to_owned());
        // From here on, the new cluster's logs may differ from those of the old cluster.
        self.epoch += 1;
        self.members = BTreeMap::from([(number, Member::from(me))]);
        self.placement
            .iter_mut()
            .for_each(|placement| *placement = Placement { replicas: vec![number], generation: 0 });
        // These mappings belong to databases that hold the rows of the old cluster.
        self.clickhouse.clear();
        self.alerts.forget_messages();
        let entry = json!({
            "time": rfc3339(at_ms),
            "key": null,
            "address": null,
            "action": "cluster.restore",
            "object": backup,
            "before": before,
            "after": cluster_id
        });
        self.record(&entry.to_string());
        self.replication = self.copies();
        self
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use tallymesh_peer::NodeId;
    use tallymesh_protocol::tenant::Tenant;

    use super::super::MetaCommand;
    use super::super::settings::Copies;
    use super::super::tenants::TenantRecord;
    use super::*;

    fn descriptor(number: u64) -> NodeDescriptor {
        NodeDescriptor {
            node: NodeId::from_member(number, 0),
            name: format!("n{number}"),
            address: format!("h{number}"),
            reads: 9,
        }
    }

    #[test]
    fn restored_cluster_has_new_members_and_the_old_definitions() {
        let mut old = MetaState::default();
        let command = MetaCommand::Bootstrap {
            cluster_id: "old".to_owned(),
            shards: 4,
            replication: 3,
            asked_copies: Copies::Auto,
            settings: tallymesh_storage::shard::initial_settings(),
            intake: Default::default(),
            tenants: BTreeMap::from([(
                Tenant::default(),
                TenantRecord::new(&mut StdRng::seed_from_u64(1)),
            )]),
            members: (1..=3).map(descriptor).collect(),
        };
        old.apply(command).expect("bootstrapped");
        let new = old.clone().restored("new", descriptor(7), "2026-12-20", 5);
        assert_eq!(
            (new.cluster_id.as_str(), new.epoch, new.copies(), new.replication),
            ("new", old.epoch + 1, 1, 1)
        );
        assert_eq!(new.members.keys().copied().collect::<Vec<_>>(), [7]);
        assert!(
            new.placement.len() == 4
                && new.placement.iter().all(|placement| placement.replicas == [7])
        );
        assert_eq!(
            (&new.tenants, &new.settings),
            (&old.tenants, &old.settings),
            "people are hashed as before"
        );
        assert!(
            new.audit.is_whole()
                && new
                    .audit
                    .entries
                    .back()
                    .is_some_and(|entry| entry.text.contains("cluster.restore"))
        );
    }
}
