//! Builds JSON objects from columns.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, StringViewArray};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, exec_err};
use datafusion::logical_expr::{
    ColumnarValue, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility,
};
use serde_json::Value;

use super::value::value;
use crate::functions::sketches::shown;
use crate::types::JSON;

/// The function `json_build_object`, as in `json_build_object('page', page, 'views', views)`.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct JsonObject {
    signature: Signature,
    aliases: Vec<String>,
}

impl Default for JsonObject {
    fn default() -> Self {
        Self {
            signature: Signature::variadic_any(Volatility::Immutable),
            aliases: vec!["jsonb_build_object".to_owned()],
        }
    }
}

impl ScalarUDFImpl for JsonObject {
    fn name(&self) -> &str {
        "json_build_object"
    }

    fn aliases(&self) -> &[String] {
        &self.aliases
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8View)
    }

    fn return_field_from_args(&self, _: ReturnFieldArgs) -> Result<FieldRef> {
        let is_json = HashMap::from([(JSON.to_owned(), "1".to_owned())]);
        Ok(Arc::new(Field::new(self.name(), DataType::Utf8View, false).with_metadata(is_json)))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        if args.args.len() % 2 == 1 {
            return exec_err!("{} takes a name and a value in turn", self.name());
        }
        let column = |column: &ColumnarValue| {
            let column = column.to_array(args.number_rows)?;
            Ok(shown(&column).unwrap_or(column))
        };
        let columns = args.args.iter().map(column).collect::<Result<Vec<ArrayRef>>>()?;
        let is_json: Vec<bool> =
            args.arg_fields.iter().map(|field| field.metadata().contains_key(JSON)).collect();
        let objects = (0..args.number_rows).map(|row| {
            let pairs = columns.as_chunks::<2>().0.iter().zip(is_json.as_chunks::<2>().0);
            let members = pairs.map(|(pair, is_json)| {
                let name = match value(&pair[0], row)? {
                    Value::Null => return exec_err!("a name in {} is null", self.name()),
                    Value::String(name) => name,
                    other => other.to_string(),
                };
                let value = match value(&pair[1], row)? {
                    Value::String(json) if is_json[1] => json,
                    other => other.to_string(),
                };
                Ok(format!("{}:{value}", Value::from(name)))
            });
            Ok(format!("{{{}}}", members.collect::<Result<Vec<String>>>()?.join(",")))
        });
        let objects = objects.collect::<Result<Vec<String>>>()?;
        Ok(ColumnarValue::Array(Arc::new(StringViewArray::from_iter_values(objects))))
    }
}
