//! Assigns a number to each kind of event. Events are of the same kind if they have the same name
//! and the same relevant properties.

use std::borrow::Cow;

use hashbrown::HashMap;
use tallymesh_journeys::RUN_KINDS_MAX;
use tallymesh_protocol::key::encode_dimension;
use tallymesh_protocol::limits::DIMENSION_BYTES_MAX;
use tallymesh_protocol::query::journeys::KindSaid;

/// Maximum total size of the texts of all kinds in one table, in bytes.
const BYTES_MAX: usize = 32 << 20;

/// The kinds found so far. The number of a kind never changes.
#[derive(Default)]
pub struct Kinds {
    all: Vec<KindSaid>,
    numbers: HashMap<Vec<u8>, u32>,
    key: Vec<u8>,
    bytes: usize,
}

impl Kinds {
    pub fn all(&self) -> &[KindSaid] {
        &self.all
    }

    /// Approximate memory of all kinds.
    pub fn bytes(&self) -> usize {
        2 * self.bytes + 2 * size_of::<KindSaid>() * self.all.len()
    }

    /// Returns the number of the kind with this name and these texts, or `None` if there are too
    /// many kinds.
    pub fn number<'t>(
        &mut self,
        name: &str,
        texts: usize,
        is_cut: bool,
        text: &dyn Fn(usize) -> Option<Cow<'t, str>>,
    ) -> Option<u32> {
        self.key.clear();
        self.key.push(u8::from(is_cut));
        encode_dimension(&mut self.key, Some(name));
        (0..texts).for_each(|at| encode_text(&mut self.key, text(at).as_deref()));
        if let Some(number) = self.numbers.get(&self.key) {
            return Some(*number);
        }
        if self.all.len() >= RUN_KINDS_MAX || self.bytes + self.key.len() > BYTES_MAX {
            return None;
        }
        let number = self.all.len() as u32;
        self.bytes += self.key.len();
        self.all.push(KindSaid {
            name: name.to_owned(),
            texts: (0..texts).map(|at| text(at).map(Cow::into_owned)).collect(),
            is_cut,
        });
        self.numbers.insert(self.key.clone(), number);
        Some(number)
    }
}

/// Like [`encode_dimension`], whose 16 bits cannot hold the length of every property.
fn encode_text(key: &mut Vec<u8>, text: Option<&str>) {
    match text {
        Some(long) if long.len() > DIMENSION_BYTES_MAX => {
            // No dimension has this length.
            key.extend_from_slice(&u16::MAX.to_le_bytes());
            key.extend_from_slice(&long.len().to_le_bytes());
            key.extend_from_slice(long.as_bytes());
        }
        short => encode_dimension(key, short),
    }
}
