//! The `md5` function, which is useful for drawing samples and masking names. DataFusion's version
//! would need three more crates.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::Result;
use datafusion::common::utils::take_function_args;
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility,
};
use md5::Digest;

/// `md5(text)`: the hash in 32 hexadecimal digits.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Md5 {
    signature: Signature,
}

impl Default for Md5 {
    fn default() -> Self {
        Self { signature: Signature::any(1, Volatility::Immutable) }
    }
}

impl ScalarUDFImpl for Md5 {
    fn name(&self) -> &str {
        "md5"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [text] = take_function_args(self.name(), &args.args)?;
        let texts = cast(&text.to_array(args.number_rows)?, &DataType::Utf8View)?;
        let hashes = texts.as_string_view().iter().map(|text| text.map(hash));
        Ok(ColumnarValue::Array(Arc::new(hashes.collect::<StringArray>())))
    }
}

fn hash(text: &str) -> String {
    md5::Md5::digest(text.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_those_of_postgresql() {
        assert_eq!(hash(""), "d41d8cd98f00b204e9800998ecf8427e");
        assert_eq!(hash("a"), "0cc175b9c0f1b6a831c399e269772661");
    }
}
