//! Says which rows of a column are null, and where lists begin.

/// Parquet's definition and repetition levels. Each is empty if the column has none.
#[derive(Clone, Copy)]
pub(crate) struct Levels<'a> {
    pub defined: &'a [u8],
    pub repeats: &'a [u8],
}

impl<'a> Levels<'a> {
    pub const REQUIRED: Self = Self { defined: &[], repeats: &[] };

    pub const fn optional(defined: &'a [u8]) -> Self {
        Self { defined, repeats: &[] }
    }
}

/// The values of a column that can be null.
#[derive(Default)]
pub(crate) struct Optional<T> {
    pub values: Vec<T>,
    defined: Vec<u8>,
}

impl<T> Optional<T> {
    pub fn with_capacity(rows: usize) -> Self {
        Self { values: Vec::with_capacity(rows), defined: Vec::with_capacity(rows) }
    }

    pub fn of(values: impl Iterator<Item = Option<T>>) -> Self {
        let mut column = Self::with_capacity(values.size_hint().0);
        values.for_each(|value| column.push(value));
        column
    }

    #[inline]
    pub fn push(&mut self, value: Option<T>) {
        self.defined.push(u8::from(value.is_some()));
        if let Some(value) = value {
            self.values.push(value);
        }
    }

    /// Like [`Self::of`], without a branch that depends on whether a value `is_there`.
    pub fn among(mut values: Vec<T>, is_there: impl Fn(T) -> bool) -> Self
    where
        T: Copy,
    {
        let defined: Vec<u8> = values.iter().map(|value| u8::from(is_there(*value))).collect();
        if defined.contains(&0) {
            let mut kept = 0;
            for (at, is_there) in defined.iter().enumerate() {
                values[kept] = values[at];
                kept += usize::from(*is_there);
            }
            values.truncate(kept);
        }
        Self { values, defined }
    }

    /// Appends nulls until there are this many rows.
    pub fn pad(&mut self, rows: usize) {
        self.defined.resize(rows, 0);
    }

    pub fn levels(&self) -> Levels<'_> {
        Levels::optional(&self.defined)
    }
}
