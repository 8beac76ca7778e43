//! The aggregate functions `funnel(…)` and `retention(…)`, with the semantics of `/v1/funnel` and
//! `/v1/retention`. They take the rows of one person.

use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, TimeUnit, TimestampMillisecondType};
use datafusion::common::{Result, ScalarValue, exec_datafusion_err, exec_err, plan_err};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, DocSection, Documentation, Signature, Volatility,
};
use datafusion::physical_expr::expressions::Literal;
use tallymesh_journeys::Row;
use tallymesh_journeys::funnel::{Funnel, STEPS_MAX, Walker};
use tallymesh_journeys::retention::{RETURN, START};
use tallymesh_protocol::time::{DAY_MS, SECOND_MS};

/// Maximum number of periods.
const PERIODS_MAX: i64 = 366;
/// Times are limited to this in both directions, so that their differences cannot overflow.
const TIME_MS_MAX: i64 = 1 << 58;
/// Size of a row in a partial state: time and matching conditions.
const ROW_BYTES: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Funnel,
    Retention,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct JourneyFunction {
    kind: Kind,
    signature: Signature,
}

/// Returns the `funnel` and `retention` functions, for registration.
pub fn functions() -> impl Iterator<Item = Arc<AggregateUDF>> {
    let function = |kind| {
        AggregateUDF::from(JourneyFunction {
            kind,
            signature: Signature::variadic_any(Volatility::Immutable),
        })
    };
    [Kind::Funnel, Kind::Retention].into_iter().map(move |kind| Arc::new(function(kind)))
}

fn said(description: &str, syntax: &str) -> Documentation {
    Documentation::builder(DocSection::default(), description, syntax).build()
}

static OF_FUNNEL: LazyLock<Documentation> = LazyLock::new(|| {
    said(
        "how many steps somebody reached, grouped by \"user\": each in order, all within the \
         interval from the first one",
        "funnel(time, interval '1 day', event = 'page_view', event = 'signup_completed')",
    )
});
static OF_RETENTION: LazyLock<Documentation> = LazyLock::new(|| {
    said(
        "when somebody was back, grouped by \"user\": 1 for the start, then 1 for each later \
         period in which they returned, else 0",
        "retention(time, interval '1 week', 4, event = 'signup_completed', true)",
    )
});

impl AggregateUDFImpl for JourneyFunction {
    fn name(&self) -> &'static str {
        match self.kind {
            Kind::Funnel => "funnel",
            Kind::Retention => "retention",
        }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, args: &[DataType]) -> Result<DataType> {
        let is_span = |of: &DataType| matches!(of, DataType::Interval(_)) || of.is_integer();
        match (self.kind, args) {
            (Kind::Funnel, [DataType::Timestamp(..), window, steps @ ..])
                if is_span(window)
                    && (1..=STEPS_MAX).contains(&steps.len())
                    && steps.iter().all(|step| *step == DataType::Boolean) =>
            {
                Ok(DataType::Int64)
            }
            (
                Kind::Retention,
                [DataType::Timestamp(..), period, periods, DataType::Boolean, DataType::Boolean],
            ) if is_span(period) && periods.is_integer() => {
                Ok(DataType::List(Arc::new(Field::new_list_field(DataType::Int64, true))))
            }
            (Kind::Funnel, _) => {
                plan_err!(
                    "funnel() takes a time, an interval, and 1 to {STEPS_MAX} conditions: {}",
                    OF_FUNNEL.syntax_example
                )
            }
            (Kind::Retention, _) => plan_err!(
                "retention() takes a time, an interval, how many of them, who starts, and who \
                 returns: {}",
                OF_RETENTION.syntax_example
            ),
        }
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        let given = |at: usize| {
            args.exprs.get(at).and_then(|given| given.downcast_ref::<Literal>()).map(Literal::value)
        };
        let span_ms = given(1).and_then(span_ms).ok_or_else(|| {
            exec_datafusion_err!(
                "the second argument of {}() is an interval of days or less, such as interval '7 \
                 days'",
                self.name()
            )
        })?;
        let asked = match self.kind {
            Kind::Funnel => {
                Measure::Funnel { steps: args.exprs.len().saturating_sub(2), window_ms: span_ms }
            }
            Kind::Retention => {
                match given(2).map(|periods| periods.cast_to(&DataType::Int64)).transpose()? {
                    Some(ScalarValue::Int64(Some(periods)))
                        if (1..=PERIODS_MAX).contains(&periods) && span_ms > 0 =>
                    {
                        Measure::Retention { periods: periods as usize, period_ms: span_ms }
                    }
                    _ => {
                        return exec_err!(
                            "the third argument of retention() is how many periods, from 1 to \
                             {PERIODS_MAX}"
                        );
                    }
                }
            }
        };
        Ok(Box::new(PersonRows { asked, rows: Vec::new() }))
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        Ok(vec![Arc::new(Field::new(format!("{}[state]", args.name), DataType::Binary, true))])
    }

    fn documentation(&self) -> Option<&Documentation> {
        Some(match self.kind {
            Kind::Funnel => &OF_FUNNEL,
            Kind::Retention => &OF_RETENTION,
        })
    }
}

/// An interval in milliseconds; plain numbers are seconds. `None` for months, whose length varies.
fn span_ms(value: &ScalarValue) -> Option<i64> {
    let span_ms = match value {
        ScalarValue::IntervalMonthDayNano(Some(span)) if span.months == 0 => {
            i64::from(span.days).checked_mul(DAY_MS)?.checked_add(span.nanoseconds / 1_000_000)?
        }
        ScalarValue::IntervalDayTime(Some(span)) => {
            i64::from(span.days) * DAY_MS + i64::from(span.milliseconds)
        }
        number if number.data_type().is_integer() => match number.cast_to(&DataType::Int64).ok()? {
            ScalarValue::Int64(Some(seconds)) => seconds.checked_mul(SECOND_MS)?,
            _ => return None,
        },
        _ => return None,
    };
    Some(span_ms).filter(|span_ms| *span_ms >= 0)
}

#[derive(Clone, Copy, Debug)]
enum Measure {
    Funnel { steps: usize, window_ms: i64 },
    Retention { periods: usize, period_ms: i64 },
}

/// The matching rows of one person: time, and a bit for each condition.
#[derive(Debug)]
struct PersonRows {
    asked: Measure,
    rows: Vec<(i64, u32)>,
}

impl PersonRows {
    /// Returns the rows in the usual order: by time, then by the first matching step.
    fn in_order(&self) -> Vec<Row> {
        let mut rows: Vec<Row> = self
            .rows
            .iter()
            .map(|(time_ms, fits)| Row { person: 1, time_ms: *time_ms, fits: *fits, context: 0 })
            .collect();
        rows.sort_unstable_by_key(|row| (row.time_ms, row.fits.trailing_zeros(), row.fits));
        rows
    }
}

impl Accumulator for PersonRows {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let (Some(times), Some(conditions)) = (
            values.first(),
            values.get(if let Measure::Funnel { .. } = self.asked { 2 } else { 3 }..),
        ) else {
            return exec_err!("arguments are missing");
        };
        let times = cast(times, &DataType::Timestamp(TimeUnit::Millisecond, None))?;
        let times = times.as_primitive::<TimestampMillisecondType>();
        let conditions: Vec<_> =
            conditions.iter().map(|condition| condition.as_boolean()).collect();
        for row in (0..times.len()).filter(|row| times.is_valid(*row)) {
            let holds = conditions
                .iter()
                .enumerate()
                .filter(|(_, condition)| condition.is_valid(row) && condition.value(row));
            let fits = holds.fold(0, |fits, (step, _)| fits | 1 << step);
            if fits != 0 {
                self.rows.push((times.value(row).clamp(-TIME_MS_MAX, TIME_MS_MAX), fits));
            }
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let rows = self.in_order();
        Ok(match self.asked {
            Measure::Funnel { steps, window_ms } => {
                let entries = i64::MIN..i64::MAX;
                let funnel = Funnel {
                    steps,
                    window_ms,
                    grace_ms: SECOND_MS,
                    entries,
                    settled_ms: i64::MAX,
                    ..Funnel::default()
                };
                let found = Walker::new(&funnel).walk(&rows);
                ScalarValue::from(found.map_or(0, |found| found.reached as i64))
            }
            Measure::Retention { periods, period_ms } => {
                let start = rows.iter().find(|row| row.has(START));
                let mut came = vec![false; periods + 1];
                if let Some(start) = start {
                    came[0] = true;
                    let returns =
                        rows.iter().filter(|row| row.has(RETURN) && row.time_ms > start.time_ms);
                    let periods =
                        returns.map(|row| ((row.time_ms - start.time_ms) / period_ms) as usize);
                    periods.for_each(|period| {
                        came.get_mut(period).into_iter().for_each(|came| *came = true)
                    });
                }
                let came: Vec<ScalarValue> =
                    came.into_iter().map(|came| ScalarValue::from(i64::from(came))).collect();
                ScalarValue::List(ScalarValue::new_list(&came, &DataType::Int64, true))
            }
        })
    }

    fn size(&self) -> usize {
        size_of_val(self) + self.rows.capacity() * size_of::<(i64, u32)>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let bytes = |(time_ms, fits): &(i64, u32)| {
            time_ms.to_le_bytes().into_iter().chain(fits.to_le_bytes())
        };
        Ok(vec![ScalarValue::Binary(Some(self.rows.iter().flat_map(bytes).collect()))])
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        for state in states[0].as_binary::<i32>().iter().flatten() {
            let row = |bytes: &[u8; ROW_BYTES]| {
                let time_ms = i64::from_le_bytes(std::array::from_fn(|at| bytes[at]));
                (time_ms, u32::from_le_bytes(std::array::from_fn(|at| bytes[8 + at])))
            };
            self.rows.extend(state.as_chunks::<ROW_BYTES>().0.iter().map(row));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(asked: Measure, parts: &[&[(i64, u32)]]) -> ScalarValue {
        let mut all = PersonRows { asked, rows: Vec::new() };
        for part in parts {
            let state = PersonRows { asked, rows: part.to_vec() }.state().expect("a state")[0]
                .to_array()
                .expect("an array");
            all.merge_batch(&[state]).expect("it reads");
        }
        all.evaluate().expect("a value")
    }

    #[test]
    fn steps_are_those_of_a_funnel_whatever_order_rows_come_in() {
        let funnel = |window_ms| {
            found(
                Measure::Funnel { steps: 3, window_ms },
                &[&[(9_000, 4), (5_000, 2)], &[(0, 1), (8_000, 1)]],
            )
        };
        assert_eq!(
            (funnel(9_000), funnel(8_999)),
            (ScalarValue::from(3i64), ScalarValue::from(2i64))
        );
        assert_eq!(
            found(Measure::Funnel { steps: 2, window_ms: 10 }, &[&[(0, 3)]]),
            ScalarValue::from(1i64),
            "one event is one step"
        );
        assert_eq!(
            found(Measure::Funnel { steps: 2, window_ms: 10 }, &[]),
            ScalarValue::from(0i64)
        );
    }

    #[test]
    fn periods_are_counted_from_the_first_start() {
        let asked = Measure::Retention { periods: 3, period_ms: 10 };
        let of = |rows: &[(i64, u32)]| {
            let ScalarValue::List(came) = found(asked, &[rows]) else { panic!("no list") };
            came.value(0)
                .as_primitive::<datafusion::arrow::datatypes::Int64Type>()
                .values()
                .to_vec()
        };
        assert_eq!(of(&[(25, 2), (5, 3), (1, 2), (31, 1), (46, 2)]), [1, 0, 1, 0]);
        assert_eq!(of(&[(25, 2)]), [0, 0, 0, 0], "who never started is in no cohort");
    }

    #[test]
    fn an_interval_has_a_certain_length() {
        use datafusion::arrow::datatypes::IntervalMonthDayNano;
        let interval = |months, days, nanoseconds| {
            span_ms(&ScalarValue::IntervalMonthDayNano(Some(IntervalMonthDayNano::new(
                months,
                days,
                nanoseconds,
            ))))
        };
        assert_eq!(
            (interval(0, 1, 2_000_000), interval(1, 0, 0), interval(0, -1, 0)),
            (Some(DAY_MS + 2), None, None)
        );
        assert_eq!(
            (span_ms(&ScalarValue::from(60i64)), span_ms(&ScalarValue::from("1d"))),
            (Some(60_000), None)
        );
    }
}
