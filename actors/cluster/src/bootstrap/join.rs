//! Rules for admitting a node to an existing cluster. Pure: the metadata group applies them to its
//! members.

use tallymesh_peer::NodeId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownMember {
    pub node: NodeId,
    pub name: String,
    pub alive: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinDecision {
    /// The node is already a member, perhaps under a different name or address.
    AlreadyMember,
    Add,
    /// The node replaces this dead member but keeps its own id. Its replicas start as learners,
    /// because the data of the former node is lost.
    Replace(NodeId),
    Refuse(String),
}

/// Decides whether a node may join under `name`.
pub fn decide(members: &[KnownMember], joining: NodeId, name: &str) -> JoinDecision {
    if let Some(twin) = members
        .iter()
        .find(|member| member.node != joining && member.node.member() == joining.member())
    {
        return JoinDecision::Refuse(format!(
            "its id collides with that of node {}: start it with an empty directory",
            twin.name
        ));
    }
    match members.iter().find(|member| member.name == name && member.node != joining) {
        Some(holder) if holder.alive => JoinDecision::Refuse(format!(
            "another running node has the name {name} ({}): choose another --node, or stop that \
             one if this is to replace it",
            holder.node
        )),
        _ if members.iter().any(|member| member.node == joining) => JoinDecision::AlreadyMember,
        Some(holder) => JoinDecision::Replace(holder.node),
        None => JoinDecision::Add,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64, name: &str, alive: bool) -> KnownMember {
        KnownMember { node: NodeId::from_member(node, 0), name: name.to_owned(), alive }
    }

    #[test]
    fn name_of_a_live_member_is_taken_and_a_dead_one_can_be_replaced() {
        let members = [member(1, "n1", true), member(2, "n2", false)];
        let new = NodeId::from_member(3, 0);
        assert_eq!(decide(&members, new, "n3"), JoinDecision::Add);
        assert_eq!(decide(&members, new, "n2"), JoinDecision::Replace(members[1].node));
        assert!(matches!(
            decide(&members, new, "n1"),
            JoinDecision::Refuse(reason) if reason.contains("another running node")
        ));
    }

    #[test]
    fn returning_member_may_change_its_name_to_a_free_one() {
        let members = [member(1, "n1", true), member(2, "n2", false)];
        assert_eq!(decide(&members, members[1].node, "n2"), JoinDecision::AlreadyMember);
        assert_eq!(decide(&members, members[1].node, "other"), JoinDecision::AlreadyMember);
        assert!(matches!(decide(&members, members[1].node, "n1"), JoinDecision::Refuse(_)));
    }

    #[test]
    fn nodes_with_the_same_member_number_never_coexist() {
        let members = [member(1, "n1", true)];
        assert!(matches!(
            decide(&members, NodeId::from_member(1, 9), "n9"),
            JoinDecision::Refuse(_)
        ));
    }
}
