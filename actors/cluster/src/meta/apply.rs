//! How each [`MetaCommand`] changes the state. Commands about members, placement and definitions
//! are carried out here, most others in the module of their subject.

use tallymesh_peer::NodeId;
use tallymesh_peer::names::NodeName;
use tallymesh_protocol::definition::{DefinitionSet, MetricDefinition};
use tallymesh_protocol::tenant::Tenant;

use super::{Member, MemberState, MetaCommand, MetaState, Placement, REPLACED};
use crate::bootstrap::NodeDescriptor;
use crate::bootstrap::join::{JoinDecision, KnownMember, decide};

/// Maximum number of definition changes that may be lost together with the nodes that knew them.
const LOST_CHANGES_MAX: u64 = 1_000;

impl MetaState {
    /// Applies a command to the state.
    ///
    /// # Errors
    /// Fails with a human-readable reason if the command is refused. The state is then unchanged.
    pub fn apply(&mut self, command: MetaCommand) -> Result<(), String> {
        let applied = self.apply_one(command);
        if self.is_bootstrapped() {
            self.replication = self.copies();
        }
        applied
    }

    fn apply_one(&mut self, command: MetaCommand) -> Result<(), String> {
        match command {
            MetaCommand::Bootstrap {
                cluster_id,
                shards,
                replication,
                asked_copies,
                settings,
                intake,
                tenants,
                members,
            } => {
                if self.is_bootstrapped() {
                    return Ok(());
                }
                self.members = members
                    .into_iter()
                    .map(|descriptor| (descriptor.node.member(), Member::from(descriptor)))
                    .collect();
                let numbers: Vec<u64> = self.members.keys().copied().collect();
                let placed = (0..shards).map(|shard| Placement {
                    replicas: initial_replicas(&numbers, replication, shard),
                    generation: 0,
                });
                self.placement = placed.collect();
                self.cluster_id = cluster_id;
                self.asked_copies = asked_copies;
                (self.settings, self.intake, self.tenants) = (Some(settings), intake, tenants);
                self.settings_version = 1;
                self.widen_from_the_start();
                Ok(())
            }
            MetaCommand::Admit { joining, dead } => self.admit(joining, &dead),
            MetaCommand::UpdateMember { member } => {
                let number = member.node.member();
                let holder = self
                    .present()
                    .find(|(other, known)| *other != number && known.name == member.name)
                    .map(|(_, known)| known.address.clone());
                if let Some(holder) = holder {
                    return Err(format!(
                        "the node at {holder} has the name {} already: choose another --node",
                        member.name
                    ));
                }
                match self.members.get_mut(&number) {
                    Some(known)
                        if known.node == member.node && known.state != MemberState::Removed =>
                    {
                        (known.name, known.address, known.reads) =
                            (member.name, member.address, member.reads);
                        Ok(())
                    }
                    _ => Err(format!("{REPLACED}: node {} is no longer a member", member.name)),
                }
            }
            MetaCommand::SetMemberState { member, state } => match self.members.get_mut(&member) {
                Some(known) if known.state == MemberState::Removed => {
                    Err(format!("node {} was removed and cannot come back", known.name))
                }
                Some(known) => {
                    known.state = state;
                    Ok(())
                }
                None => Err("there is no such node".to_owned()),
            },
            MetaCommand::Place { shard, from_generation, replicas } => {
                self.place(shard, from_generation, replicas)
            }
            MetaCommand::Define { from_version, definitions } => {
                self.define(from_version, definitions)
            }
            MetaCommand::ReplaceDefinitions { definitions } => {
                let Some(settings) = &mut self.settings else {
                    return Err("there is no cluster yet".to_owned());
                };
                DefinitionSet::compile(settings.definitions_version, definitions.clone())
                    .map_err(|e| e.to_string())?;
                settings.definitions = definitions;
                Ok(())
            }
            MetaCommand::AddTenant { tenant, record } => self.add_tenant(tenant, record),
            MetaCommand::LimitTenant { tenant, limits } => self.limit_tenant(&tenant, limits),
            MetaCommand::DefineFor { tenant, from_version, definitions } => {
                self.define_for(&tenant, from_version, definitions)
            }
            MetaCommand::SetSchemas { tenant, event, from, schemas } => {
                self.set_schemas(&tenant, &event, from, schemas)
            }
            MetaCommand::AddKey { id, record, at_ms, ends } => {
                self.add_key(id, record, at_ms, ends)
            }
            MetaCommand::RemoveKey { id, spares_last_admin } => {
                if spares_last_admin {
                    self.may_lose_key(&id)?;
                }
                self.remove_key(&id);
                Ok(())
            }
            MetaCommand::Audited { entry, command } => {
                // Nested audited commands would allow unbounded recursion.
                if matches!(*command, MetaCommand::Audited { .. }) {
                    return Err("an audited command contains another one".to_owned());
                }
                self.noting_earlier(&entry, |state| state.apply_one(*command))?;
                self.record(&entry);
                Ok(())
            }
            MetaCommand::Spread { place, spread } => self.spread(place, spread),
            MetaCommand::Set(change) => self.set(change),
            MetaCommand::ConfirmGaps { settings_version, deleted } => {
                self.confirm_gaps(settings_version, deleted)
            }
            MetaCommand::EvictWindows { grain, before_ms } => {
                self.evicted = self.evicted.after_eviction(grain, before_ms);
                self.whole_since = self.whole_since.after_eviction(grain, before_ms);
                Ok(())
            }
            MetaCommand::EvictRawEvents { before_ms } => {
                self.evicted_raw_ms = self.evicted_raw_ms.max(Some(before_ms));
                Ok(())
            }
            MetaCommand::Widen { settings_version, shards, from_ms, agree_by_ms } => {
                self.widen(settings_version, shards, from_ms, agree_by_ms)
            }
            MetaCommand::Widened { definitions_version, agreed_ms } => {
                self.widened(definitions_version, agreed_ms)
            }
            MetaCommand::Document(change) => self.change_document(change),
            MetaCommand::Alerts(change) => self.change_alerts(change),
            MetaCommand::NarrowUncounted(to) => {
                self.uncounted.narrow(&to);
                Ok(())
            }
            MetaCommand::Recover { survivor, lost, abandoned, ended_keys } => {
                self.recover(survivor, &lost, &abandoned)?;
                self.end_keys(&ended_keys);
                Ok(())
            }
        }
    }

    /// Removes the lost members from the cluster and its placements. Surviving copies stay where
    /// they are.
    fn recover(&mut self, survivor: u64, lost: &[u64], abandoned: &[u16]) -> Result<(), String> {
        if lost.contains(&survivor) || !self.members.contains_key(&survivor) {
            return Err("the surviving node has to be a member, and not a lost one".to_owned());
        }
        self.epoch += 1;
        // Shards may have seen definition versions that were lost with the other nodes, and never
        // go back to an older one.
        if let Some(settings) = &mut self.settings {
            settings.definitions_version += LOST_CHANGES_MAX;
        }
        for (_, member) in self.members.iter_mut().filter(|(number, _)| lost.contains(number)) {
            member.state = MemberState::Removed;
        }
        for (shard, placement) in self.placement.iter_mut().enumerate() {
            let left: Vec<u64> = placement
                .replicas
                .iter()
                .copied()
                .filter(|member| !lost.contains(member))
                .collect();
            let left = if abandoned.contains(&(shard as u16)) { vec![survivor] } else { left };
            if !left.is_empty() && left != placement.replicas {
                *placement = Placement { replicas: left, generation: placement.generation + 1 };
            }
        }
        Ok(())
    }

    fn admit(&mut self, joining: NodeDescriptor, dead: &[NodeId]) -> Result<(), String> {
        // Bootstrapping replaces the member list, so a node admitted now would be forgotten.
        if !self.is_bootstrapped() {
            return Err("the cluster is being created: this node tries again".to_owned());
        }
        let known = |member: &Member| KnownMember {
            node: member.node,
            name: member.name.clone(),
            alive: !dead.contains(&member.node),
        };
        if self
            .members
            .get(&joining.node.member())
            .is_some_and(|member| member.state == MemberState::Removed)
        {
            return Err(format!("{REPLACED}: node {} is no longer a member", joining.name));
        }
        let written = self.format();
        if joining.reads < written {
            let reads = joining.reads;
            return Err(format!(
                "the cluster writes log format {written}, which the build of this node (up to \
                 {reads}) does not read: upgrade it first"
            ));
        }
        let members: Vec<KnownMember> = self.present().map(|(_, member)| known(member)).collect();
        let number = joining.node.member();
        match decide(&members, joining.node, &joining.name) {
            JoinDecision::Refuse(reason) => return Err(reason),
            JoinDecision::AlreadyMember | JoinDecision::Add => {}
            JoinDecision::Replace(old) => {
                let old = old.member();
                if let Some(member) = self.members.get_mut(&old) {
                    member.state = MemberState::Removed;
                }
                for placement in
                    self.placement.iter_mut().filter(|placement| placement.replicas.contains(&old))
                {
                    placement
                        .replicas
                        .iter_mut()
                        .filter(|replica| **replica == old)
                        .for_each(|replica| *replica = number);
                    placement.generation += 1;
                }
            }
        }
        let state = self.members.get(&number).map_or(MemberState::Active, |member| member.state);
        self.members.insert(number, Member { state, ..Member::from(joining) });
        Ok(())
    }

    fn place(
        &mut self,
        shard: u16,
        from_generation: u64,
        replicas: Vec<u64>,
    ) -> Result<(), String> {
        let mut distinct = replicas.clone();
        distinct.sort_unstable();
        distinct.dedup();
        if replicas.is_empty() || distinct.len() != replicas.len() {
            return Err(format!("shard {shard} needs at least one replica, each on another node"));
        }
        if let Some(stranger) = replicas
            .iter()
            .find(|member| self.members.get(member).is_none_or(|m| m.state == MemberState::Removed))
        {
            return Err(format!("node {} is not a member", NodeName(*stranger)));
        }
        let Some(placement) = self.placement.get_mut(usize::from(shard)) else {
            return Err(format!("there is no shard {shard}"));
        };
        if placement.generation != from_generation {
            return Err(format!(
                "the placement of shard {shard} has changed meanwhile: plan again"
            ));
        }
        *placement = Placement { replicas, generation: from_generation + 1 };
        Ok(())
    }

    pub(super) fn define(
        &mut self,
        from_version: u64,
        definitions: Vec<MetricDefinition>,
    ) -> Result<(), String> {
        let Some(settings) = &mut self.settings else {
            return Err("there is no cluster yet".to_owned());
        };
        if settings.definitions_version != from_version {
            return Err(format!(
                "the definitions are at version {}, not {from_version}: read them again",
                settings.definitions_version
            ));
        }
        let version = from_version + 1;
        DefinitionSet::compile(version, definitions.clone()).map_err(|e| e.to_string())?;
        self.counted.note(Tenant::default(), &settings.definitions, &definitions);
        settings.definitions_version = version;
        let before = std::mem::replace(&mut settings.definitions, definitions);
        self.note_uncounted(&Tenant::default(), before);
        Ok(())
    }
}

/// Places replicas around a ring of the members, so that all members lead the same number of shards
/// (plus or minus one) and the shards of a lost member are spread over the others.
fn initial_replicas(members: &[u64], replication: u8, shard: u16) -> Vec<u64> {
    let count = members.len();
    let copies = usize::from(replication).min(count);
    let shard = usize::from(shard);
    // The offset between the first and the second replica varies by shard, so that the shards of a
    // lost leader get different new leaders.
    let stride = if count > 2 { 1 + shard / count % (count - 1) } else { 1 };
    let mut replicas: Vec<u64> = Vec::with_capacity(copies);
    let mut at = shard % count.max(1);
    while replicas.len() < copies {
        let member = members[at % count];
        if replicas.contains(&member) {
            at += 1;
        } else {
            replicas.push(member);
            at += stride;
        }
    }
    replicas
}
