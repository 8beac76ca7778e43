//! The aggregates `users(…)` and `quantile(…, 0.95)`, for distinct people and quantiles over any
//! rows. They accept the sketches of windows as well as plain columns.

use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Float64Array, Int64Array, ListArray, StructArray,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type, Int32Type, Int64Type};
use datafusion::common::{Result, ScalarValue, exec_datafusion_err, exec_err, plan_err};
use datafusion::functions_aggregate::count::count_udaf;
use datafusion::logical_expr::expr::{AggregateFunction, AggregateFunctionParams};
use datafusion::logical_expr::function::{
    AccumulatorArgs, AggregateFunctionSimplification, StateFieldsArgs,
};
use datafusion::logical_expr::{Accumulator, AggregateUDFImpl, Expr, Signature, Volatility};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Literal;
use tallymesh_protocol::aggregate::{Distinct, Members, Quantiles, Registers, bin_of};
use tallymesh_protocol::hash::text_hash;
use tallymesh_protocol::limits::ANSWER_EXACT_ENTRIES_MAX;

use crate::types::{IDENTITIES, VALUES, is_sketch};

/// Weights are stored in millionths.
const MILLION: f64 = 1e6;

#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Users(Signature);

#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Quantile {
    signature: Signature,
    /// Whether this variant takes several ranks and returns a list. Statements cannot call it
    /// directly.
    is_several: bool,
}

impl Default for Users {
    fn default() -> Self {
        Self(Signature::any(1, Volatility::Immutable))
    }
}

impl Default for Quantile {
    fn default() -> Self {
        Self { signature: Signature::any(2, Volatility::Immutable), is_several: false }
    }
}

impl Quantile {
    pub fn several() -> Self {
        Self { signature: Signature::variadic_any(Volatility::Immutable), is_several: true }
    }
}

/// Both aggregates pass their intermediate state as bytes.
fn state(args: &StateFieldsArgs<'_>) -> Vec<FieldRef> {
    vec![Arc::new(Field::new(format!("{}[state]", args.name), DataType::Binary, true))]
}

impl AggregateUDFImpl for Users {
    fn name(&self) -> &'static str {
        "users"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType> {
        match args {
            [DataType::Struct(fields)] if is_sketch(fields, &IDENTITIES) => Ok(DataType::Int64),
            [DataType::Struct(_)] => {
                plan_err!(
                    "users() takes who they are: users(users) or users(sessions) of rollups, \
                     users(\"user\") of events"
                )
            }
            _ => Ok(DataType::Int64),
        }
    }

    fn accumulator(&self, _: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(DistinctPeople::default()))
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(state(&args))
    }

    fn default_value(&self, _: &DataType) -> Result<ScalarValue> {
        Ok(ScalarValue::from(0i64))
    }

    fn is_nullable(&self) -> bool {
        false
    }

    /// For events, `users()` is an ordinary distinct count.
    fn simplify(&self) -> Option<AggregateFunctionSimplification> {
        Some(Box::new(|function, context| {
            let of =
                function.params.args.first().map(|of| context.get_data_type(of)).transpose()?;
            if matches!(of, Some(DataType::Struct(_))) {
                return Ok(Expr::AggregateFunction(function));
            }
            let AggregateFunctionParams { args, filter, order_by, null_treatment, .. } =
                function.params;
            Ok(Expr::AggregateFunction(AggregateFunction::new_udf(
                count_udaf(),
                args,
                true,
                filter,
                order_by,
                null_treatment,
            )))
        }))
    }
}

impl AggregateUDFImpl for Quantile {
    fn name(&self) -> &'static str {
        if self.is_several { "quantiles" } else { "quantile" }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType> {
        match args {
            _ if self.is_several => Ok(DataType::new_list(DataType::Float64, true)),
            [DataType::Struct(fields), _] if !is_sketch(fields, &VALUES) => {
                plan_err!(
                    "quantile() takes values: quantile(value, 0.95), of rollups and of events"
                )
            }
            [of, _] if of.is_numeric() || matches!(of, DataType::Struct(_) | DataType::Null) => {
                Ok(DataType::Float64)
            }
            _ => plan_err!("quantile() takes numbers: quantile(value, 0.95)"),
        }
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        let ranks = args.exprs.iter().skip(1).map(rank).collect::<Result<_>>()?;
        Ok(Box::new(Values { ranks, ..Values::default() }))
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(state(&args))
    }
}

fn rank(expr: &Arc<dyn PhysicalExpr>) -> Result<f64> {
    let rank = expr.downcast_ref::<Literal>().map(|rank| rank.value().cast_to(&DataType::Float64));
    match rank.transpose()? {
        Some(ScalarValue::Float64(Some(rank))) if (0.0..=1.0).contains(&rank) => Ok(rank),
        _ => exec_err!("the second argument of quantile() is a number from 0 to 1, such as 0.95"),
    }
}

fn cut_off() -> datafusion::error::DataFusionError {
    exec_datafusion_err!("a part of an answer is not as it was written")
}

/// The list in a row; empty if it is null.
fn list<T>(lists: &ListArray, row: usize, of: impl Fn(&ArrayRef) -> Vec<T>) -> Vec<T> {
    if lists.is_valid(row) { of(&lists.value(row)) } else { Vec::new() }
}

fn integers(values: &ArrayRef) -> Vec<i32> {
    values.as_primitive::<Int32Type>().values().to_vec()
}

/// The people seen so far.
#[derive(Debug, Default)]
struct DistinctPeople(Distinct);

/// Reads the people in a window.
fn identities(sketches: &StructArray, row: usize) -> Distinct {
    let coupons = list(sketches.column(0).as_list(), row, integers);
    let registers = list(sketches.column(1).as_list(), row, integers);
    match Registers::of(registers.into_iter().map(|register| register as u8)) {
        Some(registers) => Distinct::of(Members::Registers(registers)),
        None => Distinct::of(Members::Coupons(
            coupons.into_iter().map(|coupon| coupon as u32).collect(),
        )),
    }
}

impl Accumulator for DistinctPeople {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let [values] = values else { return exec_err!("users() takes one column") };
        match values.data_type() {
            DataType::Struct(_) => {
                let sketches = values.as_struct();
                (0..sketches.len()).for_each(|row| self.0.merge(&identities(sketches, row)));
            }
            _ => {
                let texts = cast(values, &DataType::Utf8View)?;
                texts
                    .as_string_view()
                    .iter()
                    .flatten()
                    .for_each(|text| self.0.insert(text_hash(text.as_bytes())));
            }
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        self.0.materialize();
        Ok(ScalarValue::from(self.0.estimate() as i64))
    }

    fn size(&self) -> usize {
        // An exact set takes about twice the size of its hashes; the registers of an estimate take
        // less.
        size_of_val(self)
            + if self.0.is_exact() { 16 * self.0.estimate() as usize } else { 1 << 13 }
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        self.0.materialize();
        // Pass on as many hashes as a single partition would count exactly, so that the result does
        // not depend on how rows are split over partitions.
        let bytes = match self.0.members(ANSWER_EXACT_ENTRIES_MAX) {
            Members::Coupons(coupons) => {
                [0].into_iter().chain(coupons.into_iter().flat_map(u32::to_le_bytes)).collect()
            }
            Members::Registers(registers) => [&[1][..], registers.values()].concat(),
        };
        Ok(vec![ScalarValue::Binary(Some(bytes))])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        for state in states[0].as_binary::<i32>().iter().flatten() {
            let members = match state {
                [0, coupons @ ..] => Members::Coupons(
                    coupons
                        .as_chunks()
                        .0
                        .iter()
                        .map(|coupon| u32::from_le_bytes(*coupon))
                        .collect(),
                ),
                [1, registers @ ..] => Members::Registers(
                    Registers::of(registers.iter().copied()).ok_or_else(cut_off)?,
                ),
                _ => return Err(cut_off()),
            };
            self.0.merge(&Distinct::of(members));
        }
        Ok(())
    }
}

/// Values in bins, which are accurate to 1%.
#[derive(Debug)]
struct Values {
    /// The requested quantiles. If there is more than one, the result is a list.
    ranks: Vec<f64>,
    bins: Quantiles,
    least: f64,
    most: f64,
    /// Number of values, which tells how wide a rank is if weights are below 1.
    count: u64,
}

impl Default for Values {
    fn default() -> Self {
        Self {
            ranks: Vec::new(),
            bins: Quantiles::default(),
            least: f64::INFINITY,
            most: f64::NEG_INFINITY,
            count: 0,
        }
    }
}

impl Values {
    fn add_bounds(&mut self, least: f64, most: f64) {
        (self.least, self.most) = (self.least.min(least), self.most.max(most));
    }

    /// Adds the values of a window.
    fn add_window(&mut self, sketches: &StructArray, row: usize) {
        let numbers = |at: usize| sketches.column(at).as_primitive::<Float64Type>();
        let number = |at: usize| numbers(at).is_valid(row).then(|| numbers(at).value(row));
        let counts = list(sketches.column(1).as_list(), row, |values| {
            values.as_primitive::<Int64Type>().values().to_vec()
        });
        let weights = list(sketches.column(3).as_list(), row, |values| {
            values.as_primitive::<Float64Type>().values().to_vec()
        });
        let bins = list(sketches.column(0).as_list(), row, integers);
        let weighted = list(sketches.column(2).as_list(), row, integers);
        if bins.is_empty() && weighted.is_empty() {
            return;
        }
        bins.into_iter().zip(counts).for_each(|(bin, count)| self.bins.add(bin, count as u64));
        weighted.into_iter().zip(weights).for_each(|(bin, weight)| {
            self.bins.add_weight(bin, (weight * MILLION).round() as u128)
        });
        let values = sketches.column(7).as_primitive::<Int64Type>();
        self.count += if values.is_valid(row) { values.value(row) as u64 } else { 0 };
        // A window with a single value stores it only as the sum.
        if let (Some(least), Some(most)) = (number(4).or(number(6)), number(5).or(number(6))) {
            self.add_bounds(least, most);
        }
    }

    fn value(&self, rank: f64) -> Option<f64> {
        if self.least > self.most {
            return self.bins.quantile(rank);
        }
        self.bins.quantile_within(rank, self.least, self.most, self.count)
    }
}

impl Accumulator for Values {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let Some(values) = values.first() else { return exec_err!("quantile() takes a column") };
        if let DataType::Struct(_) = values.data_type() {
            let sketches = values.as_struct();
            (0..sketches.len()).for_each(|row| self.add_window(sketches, row));
            return Ok(());
        }
        let numbers = cast(values, &DataType::Float64)?;
        for number in numbers
            .as_primitive::<Float64Type>()
            .iter()
            .flatten()
            .filter(|number| number.is_finite())
        {
            self.bins.add(bin_of(number), 1);
            self.add_bounds(number, number);
            self.count += 1;
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        if let [rank] = self.ranks[..] {
            return Ok(ScalarValue::Float64(self.value(rank)));
        }
        let values = self.ranks.iter().map(|rank| self.value(*rank));
        let list = ListArray::from_iter_primitive::<Float64Type, _, _>([Some(values)]);
        Ok(ScalarValue::List(Arc::new(list)))
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.bins.heap_bytes()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let mut bytes =
            [self.least.to_le_bytes(), self.most.to_le_bytes(), self.count.to_le_bytes()].concat();
        let counted = self.bins.bins().map(|(bin, count)| (bin, 0u8, u128::from(count)));
        for (bin, is_weight, count) in
            counted.chain(self.bins.weights().map(|(bin, weight)| (bin, 1, weight)))
        {
            bytes.extend_from_slice(&bin.to_le_bytes());
            bytes.push(is_weight);
            bytes.extend_from_slice(&count.to_le_bytes());
        }
        Ok(vec![ScalarValue::Binary(Some(bytes))])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        for state in states[0].as_binary::<i32>().iter().flatten() {
            let (bounds, rest) = state.split_first_chunk::<16>().ok_or_else(cut_off)?;
            let [least, most] =
                [0, 8].map(|at| f64::from_le_bytes(std::array::from_fn(|byte| bounds[at + byte])));
            self.add_bounds(least, most);
            let (count, bins) = rest.split_first_chunk().ok_or_else(cut_off)?;
            self.count += u64::from_le_bytes(*count);
            for part in bins.as_chunks::<21>().0 {
                let bin = i32::from_le_bytes(std::array::from_fn(|byte| part[byte]));
                let count = u128::from_le_bytes(std::array::from_fn(|byte| part[5 + byte]));
                match part[4] {
                    0 => self.bins.add(bin, count as u64),
                    _ => self.bins.add_weight(bin, count),
                }
            }
        }
        Ok(())
    }
}

/// The number that an answer shows for a column of sketches: the number of people, or the median.
pub fn shown(column: &ArrayRef) -> Option<ArrayRef> {
    let DataType::Struct(fields) = column.data_type() else { return None };
    let sketches = column.as_struct();
    if is_sketch(fields, &IDENTITIES) {
        let of = |row| sketches.is_valid(row).then(|| identities(sketches, row).estimate() as i64);
        return Some(Arc::new(Int64Array::from_iter((0..sketches.len()).map(of))));
    }
    is_sketch(fields, &VALUES).then(|| {
        let of = |row| {
            let mut values = Values::default();
            values.add_window(sketches, row);
            values.value(0.5)
        };
        Arc::new(Float64Array::from_iter((0..sketches.len()).map(of))) as ArrayRef
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn through_state<A: Accumulator + Default>(mut from: A) -> A {
        let state = from.state().expect("a state")[0].to_array().expect("an array");
        let mut to = A::default();
        to.merge_batch(&[state]).expect("it reads");
        to
    }

    #[test]
    fn people_are_counted_once_over_all_parts() {
        let of = |range: std::ops::Range<u32>| {
            let mut seen = DistinctPeople::default();
            range.for_each(|n| seen.0.insert(text_hash(n.to_string().as_bytes())));
            through_state(seen)
        };
        let mut few = of(0..60);
        few.0.merge(&of(40..100).0);
        assert_eq!(few.evaluate().expect("a number"), ScalarValue::from(100i64));
        let mut many = of(0..60_000);
        many.0.merge(&of(40_000..100_000).0);
        let ScalarValue::Int64(Some(found)) = many.evaluate().expect("a number") else {
            panic!("no number")
        };
        assert!((found - 100_000).abs() < 3_000, "{found}");
    }

    #[test]
    fn quantiles_are_within_one_percent_and_their_ends_exact() {
        let mut values = Values::default();
        let numbers: ArrayRef =
            Arc::new(Float64Array::from_iter_values((1..=1_000).map(f64::from)));
        values.update_batch(&[numbers]).expect("numbers");
        let merged = through_state(values);
        let found = merged.value(0.95).expect("a value");
        assert!((found - 950.0).abs() < 10.0, "{found}");
        assert_eq!((merged.value(0.0), merged.value(1.0)), (Some(1.0), Some(1_000.0)));
        assert_eq!(Values::default().value(0.5), None, "of nothing there is none");
    }
}
