//! Functions that derive columns of tables from those of a file, while it is read.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, BooleanBuilder, Float64Array, Float64Builder,
    StringViewArray, StringViewBuilder, StructArray,
};
use datafusion::arrow::compute::{cast, is_not_null, kernels::zip::zip};
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility,
};
use tallymesh_protocol::event::parse::{Member, quoted_number};
use tallymesh_protocol::sql::{Kind, short_name};

use crate::functions::json::{self, Cell};

/// How to derive the column.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Derivation {
    /// The first argument, or the second one where the first is null.
    Either,
    Together,
    /// One property. It is read from its own column, if the file has one, and from the JSON, if it
    /// may be stored there.
    Property {
        name: String,
        kind: Kind,
        has_column: bool,
    },
    /// All properties, combined from the columns with these names and from the JSON.
    Properties(Vec<String>),
    Dimension(String),
}

/// A function that is used only to read files; no statement can call it.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct DerivedColumn {
    pub derivation: Derivation,
    pub data_type: DataType,
    pub signature: Signature,
}

impl DerivedColumn {
    pub fn new(derivation: Derivation, data_type: DataType) -> Self {
        Self { derivation, data_type, signature: Signature::variadic_any(Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for DerivedColumn {
    fn name(&self) -> &str {
        match self.derivation {
            Derivation::Either => "either",
            Derivation::Together => "together",
            Derivation::Property { .. } => "property",
            Derivation::Properties(_) => "properties",
            Derivation::Dimension(_) => "dimension",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(self.data_type.clone())
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        // Columns that the table does not know yet have the type with which they were written.
        let viewed = |array: ArrayRef| {
            if *array.data_type() == DataType::Utf8 {
                cast(&array, &DataType::Utf8View)
            } else {
                Ok(array)
            }
        };
        let arrays = ColumnarValue::values_to_arrays(&args.args)?
            .into_iter()
            .map(viewed)
            .collect::<Result<Vec<_>, _>>()?;
        let made: ArrayRef = match &self.derivation {
            Derivation::Either => {
                let [first, second] = &arrays[..] else {
                    return exec_err!("two columns are needed");
                };
                zip(&is_not_null(first)?, first, &cast(second, first.data_type())?)?
            }
            Derivation::Together => {
                let DataType::Struct(fields) = &self.data_type else {
                    return exec_err!("no columns are put together");
                };
                Arc::new(StructArray::try_new(fields.clone(), arrays, None)?)
            }
            Derivation::Property { name, kind, has_column } => {
                let (column, rest) = arrays.split_at(usize::from(*has_column));
                property(name, *kind, column.first(), rest.first(), args.number_rows)?
            }
            Derivation::Properties(names) => properties(names, &arrays)?,
            Derivation::Dimension(name) => dimension(name, &arrays[0])?,
        };
        Ok(ColumnarValue::Array(made))
    }
}

/// A column of texts, numbers or booleans.
enum Cells<'a> {
    Text(&'a StringViewArray),
    Number(&'a Float64Array),
    Boolean(&'a BooleanArray),
}

impl<'a> Cells<'a> {
    fn of(array: &'a ArrayRef) -> Result<Self> {
        match array.data_type() {
            DataType::Utf8View => Ok(Self::Text(array.as_string_view())),
            DataType::Float64 => Ok(Self::Number(array.as_primitive::<Float64Type>())),
            DataType::Boolean => Ok(Self::Boolean(array.as_boolean())),
            other => exec_err!("no property has a column of {other}"),
        }
    }

    fn get(&self, row: usize) -> Option<Cell<'a>> {
        match self {
            Self::Text(array) => array.is_valid(row).then(|| Cell::Text(array.value(row))),
            Self::Number(array) => array.is_valid(row).then(|| Cell::Number(array.value(row))),
            Self::Boolean(array) => array.is_valid(row).then(|| Cell::Boolean(array.value(row))),
        }
    }
}

fn property(
    name: &str,
    kind: Kind,
    column: Option<&ArrayRef>,
    rest: Option<&ArrayRef>,
    rows: usize,
) -> Result<ArrayRef> {
    let column = column.map(Cells::of).transpose()?;
    let rest = rest
        .map(|rest| {
            rest.as_string_view_opt().ok_or_else(|| exec_datafusion_err!("properties are no text"))
        })
        .transpose()?;
    let sent = |row: usize| json::member(rest.filter(|rest| rest.is_valid(row))?.value(row), name);
    let cell = |row: usize| column.as_ref().and_then(|column| column.get(row));
    Ok(match kind {
        Kind::Text => {
            let mut made = StringViewBuilder::with_capacity(rows);
            for row in 0..rows {
                // The original value takes precedence over what the column could store.
                match (sent(row), cell(row)) {
                    (Some(sent), _) => made.append_value(json::text(sent)),
                    (None, Some(cell)) => made.append_value(cell.text()),
                    (None, None) => made.append_null(),
                }
            }
            Arc::new(made.finish())
        }
        Kind::Number => {
            let mut made = Float64Builder::with_capacity(rows);
            for row in 0..rows {
                let number = match cell(row) {
                    Some(Cell::Number(number)) => Some(number),
                    Some(Cell::Text(text)) => quoted_number(text),
                    _ => match sent(row) {
                        Some(Member::Text(text)) => quoted_number(&text),
                        other => other.and_then(|sent| sent.number()),
                    },
                };
                made.append_option(number);
            }
            Arc::new(made.finish())
        }
        Kind::Boolean => {
            let mut made = BooleanBuilder::with_capacity(rows);
            for row in 0..rows {
                let is_true = match cell(row) {
                    Some(Cell::Boolean(is_true)) => Some(is_true),
                    Some(Cell::Text(text)) => text.parse::<bool>().ok(),
                    _ => match sent(row) {
                        Some(Member::Boolean(is_true)) => Some(is_true),
                        Some(Member::Text(text)) => text.parse::<bool>().ok(),
                        _ => None,
                    },
                };
                made.append_option(is_true);
            }
            Arc::new(made.finish())
        }
    })
}

fn properties(names: &[String], arrays: &[ArrayRef]) -> Result<ArrayRef> {
    let Some((rest, columns)) = arrays.split_last() else {
        return exec_err!("there are no properties");
    };
    let rest = rest.as_string_view();
    let columns = columns.iter().map(Cells::of).collect::<Result<Vec<_>>>()?;
    let mut made = StringViewBuilder::with_capacity(rest.len());
    for row in 0..rest.len() {
        let cells = names
            .iter()
            .zip(&columns)
            .filter_map(|(name, column)| Some((name.as_str(), column.get(row)?)));
        made.append_option(json::whole(cells, rest.is_valid(row).then(|| rest.value(row))));
    }
    Ok(Arc::new(made.finish()))
}

fn dimension(name: &str, maps: &ArrayRef) -> Result<ArrayRef> {
    let Some(maps) = maps.as_map_opt() else { return exec_err!("dimensions are no map") };
    let (names, values) = (maps.keys().as_string::<i32>(), maps.values().as_string::<i32>());
    let (short, long) = (short_name(name), format!("properties.{}", short_name(name)));
    let spellings = [short, if short_name(&long) == short { &long } else { short }];
    let mut made = StringViewBuilder::with_capacity(maps.len());
    for (row, ends) in maps.offsets().windows(2).enumerate() {
        let mut members = ends[0] as usize..ends[1] as usize;
        let found = members
            .find(|at| spellings.contains(&names.value(*at)))
            .filter(|at| maps.is_valid(row) && values.is_valid(*at));
        made.append_option(found.map(|at| values.value(at)));
    }
    Ok(Arc::new(made.finish()))
}
