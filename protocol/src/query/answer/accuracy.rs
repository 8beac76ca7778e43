//! What those who compute with a row must know about its values, beyond the numbers.

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Accuracy {
    /// The largest relative error.
    Within(f64),
    /// The value is null because a double cannot hold it, and not for lack of events.
    OutOfRange,
}

impl Accuracy {
    pub(crate) const EXACT: Self = Self::Within(0.0);

    /// The relative error. A null has none.
    pub(crate) fn error(self) -> f64 {
        match self {
            Self::Within(error) => error,
            Self::OutOfRange => 0.0,
        }
    }
}

/// The accuracy of each value of a row, by the position of its aggregate. Exact values take no
/// memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Accuracies(Vec<(usize, Accuracy)>);

impl Accuracies {
    pub(crate) fn new(all: impl Iterator<Item = Accuracy>) -> Self {
        Self(all.enumerate().filter(|(_, accuracy)| *accuracy != Accuracy::EXACT).collect())
    }

    pub(crate) fn get(&self, at: usize) -> Accuracy {
        self.0.iter().find(|(of, _)| *of == at).map_or(Accuracy::EXACT, |(_, accuracy)| *accuracy)
    }
}
