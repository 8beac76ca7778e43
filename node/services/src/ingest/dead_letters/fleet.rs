//! Shows the dead letters of all nodes as one list. Nodes number their letters independently, so in
//! a fleet an id begins with the name of its node, as in `n2:17`.

use std::collections::{BTreeMap, VecDeque};

use futures::future::join_all;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::services::dead_letters::{LetterPage, LetterRequest};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::dead_letters::{NewLetter, TenantLetters};

/// Why work on the letters of a node has ended.
#[derive(Debug)]
pub enum Failure {
    /// It is another node, which is down or whose store fails.
    Unreached,
    Here(Box<Problem>),
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self::Here(Box::new(problem))
    }
}

/// A node that keeps dead letters.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Keeper {
    /// Empty unless this is a fleet.
    pub name: String,
    member: u64,
}

impl Keeper {
    /// All members, by name.
    pub fn all(router: &ShardRouter) -> Vec<Self> {
        let agreed = router.agreed();
        let members = agreed.state().present();
        let mut all: Vec<Self> =
            members.map(|(member, of)| Self { name: of.name.clone(), member }).collect();
        all.sort();
        if router.cluster().is_some() && all.len() > 1 { all } else { vec![Self::default()] }
    }

    /// Finds the node and the number of an id.
    ///
    /// # Errors
    /// 422, also for a bare number in a fleet, which would name another event at each node.
    pub fn of_id<'a>(all: &'a [Self], id: &str) -> Result<(&'a Self, u64), Problem> {
        let (name, number) = id.rsplit_once(':').unwrap_or(("", id));
        all.iter().find(|keeper| keeper.name == name).zip(number.parse().ok()).ok_or_else(|| {
            let detail = format!("`{id}` is not the id of a dead letter, as the list shows it");
            Problem::new(ErrorCode::BadParameter, detail).field("ids")
        })
    }

    pub fn id(&self, number: u64) -> String {
        if self.name.is_empty() { number.to_string() } else { format!("{}:{number}", self.name) }
    }

    /// # Errors
    /// The node cannot be reached, or its store fails.
    pub async fn ask(
        &self,
        router: &ShardRouter,
        tenant: &Tenant,
        asked: LetterRequest,
    ) -> Result<LetterPage, Failure> {
        match router.cluster().filter(|it| !self.name.is_empty() && it.me() != self.member) {
            None => {
                let page = router.services().dead_letters(tenant.clone(), asked).await;
                page.map_err(|why| Problem::new(ErrorCode::StorageFailed, why).into())
            }
            Some(cluster) => {
                let page = cluster.dead_letters_at(self.member, tenant.clone(), asked).await;
                page.map_err(|why| {
                    tracing::debug!(node = self.name, why, "cannot use a node's dead letters");
                    Failure::Unreached
                })
            }
        }
    }
}

/// A page of the dead letters of all nodes.
#[derive(Debug, Default)]
pub struct Listed {
    /// With their ids, newest first.
    pub letters: Vec<(String, NewLetter)>,
    pub cursor: Option<String>,
    pub totals: TenantLetters,
    /// Names of the nodes whose letters are missing.
    pub unreached: Vec<String>,
}

/// The number of the last letter that earlier pages have shown, by member.
type Cursor = BTreeMap<u64, u64>;

fn read_cursor(text: &str) -> Option<Cursor> {
    let place = |part: &str| {
        let (member, number) = part.split_once('-')?;
        Some((u64::from_str_radix(member, 16).ok()?, number.parse().ok()?))
    };
    text.split('.').map(place).collect()
}

fn write_cursor(cursor: &Cursor) -> String {
    Vec::from_iter(cursor.iter().map(|(member, number)| format!("{member:x}-{number}"))).join(".")
}

/// Lists up to `limit` letters.
///
/// # Errors
/// The cursor is invalid, or this node's store fails.
pub async fn list(
    router: &ShardRouter,
    tenant: &Tenant,
    cursor: Option<&str>,
    limit: usize,
) -> Result<Listed, Problem> {
    let mut cursor = cursor.map_or(Some(Cursor::new()), read_cursor).ok_or_else(|| {
        let detail = "`cursor` is not a value from an earlier response";
        Problem::new(ErrorCode::BadParameter, detail).field("cursor")
    })?;
    let keepers = Keeper::all(router);
    let pages = join_all(keepers.iter().map(|keeper| {
        let before = cursor.get(&keeper.member).copied();
        keeper.ask(router, tenant, LetterRequest::List { before, limit })
    }));
    let (mut listed, mut queues) = (Listed::default(), Vec::new());
    for (keeper, page) in keepers.iter().zip(pages.await) {
        match page {
            Ok(LetterPage { letters, has_more, totals }) => {
                listed.totals.count += totals.count;
                listed.totals.bytes += totals.bytes;
                listed.totals.dropped += totals.dropped;
                queues.push((keeper, VecDeque::from(letters), has_more));
            }
            Err(Failure::Here(problem)) => return Err(*problem),
            Err(Failure::Unreached) => listed.unreached.push(keeper.name.clone()),
        }
    }
    // Each node's own order is kept, so that one number says how far it has been shown.
    while listed.letters.len() < limit
        && let Some((keeper, queue, has_more)) = queues
            .iter_mut()
            .max_by_key(|(_, queue, _)| queue.front().map(|dead| dead.letter.arrived_ms))
        && let Some(dead) = queue.pop_front()
    {
        cursor.insert(keeper.member, dead.id);
        listed.letters.push((keeper.id(dead.id), dead.letter));
        if *has_more && queue.is_empty() {
            // Its next letter may be newer than those of the others.
            break;
        }
    }
    let has_more = queues.iter().any(|(_, queue, has_more)| *has_more || !queue.is_empty());
    listed.cursor = has_more.then(|| write_cursor(&cursor));
    Ok(listed)
}
