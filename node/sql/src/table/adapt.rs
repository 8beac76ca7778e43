//! Adapts expressions over a table to the columns that each file has. So a property is found
//! whether a file has it in a column of its own or in JSON, and files can be skipped by the minimum
//! and maximum of their columns.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, SchemaRef};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, internal_datafusion_err};
use datafusion::logical_expr::ScalarUDF;
use datafusion::physical_expr::expressions::{Column, Literal, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_expr_adapter::{PhysicalExprAdapter, PhysicalExprAdapterFactory};
use tallymesh_protocol::sql::Kind;

use crate::functions::properties::{JSON_TEXT, JsonText};
use crate::table::columns::{Columns, PROPERTIES, Source, type_of};
use crate::table::derived_column::{Derivation, DerivedColumn};

/// Key of the file metadata that lists the file's property columns, such as `[["page", false]]`.
/// The flag says whether some events also have the property in their JSON.
const SAID: &str = "tallymesh.properties";

#[derive(Debug)]
pub struct Adapters(pub Arc<Columns>);

impl PhysicalExprAdapterFactory for Adapters {
    fn create(&self, _: SchemaRef, file: SchemaRef) -> Result<Arc<dyn PhysicalExprAdapter>> {
        let said: Option<Vec<(String, bool)>> =
            file.metadata().get(SAID).and_then(|said| serde_json::from_str(said).ok());
        let own = said.unwrap_or_default().into_iter().zip(self.0.common..file.fields().len());
        let own = own.map(|((property, is_astray), at)| Own { property, is_astray, at }).collect();
        Ok(Arc::new(Adapter { columns: self.0.clone(), file, own, config: Arc::default() }))
    }
}

/// A property that has a column in the file.
#[derive(Debug)]
struct Own {
    property: String,
    /// Whether some events nevertheless have the property in their JSON.
    is_astray: bool,
    at: usize,
}

#[derive(Debug)]
struct Adapter {
    columns: Arc<Columns>,
    file: SchemaRef,
    own: Vec<Own>,
    config: Arc<ConfigOptions>,
}

type Expr = Arc<dyn PhysicalExpr>;

impl PhysicalExprAdapter for Adapter {
    fn rewrite(&self, expr: Expr) -> Result<Expr> {
        // The replacement already refers to the file's columns, so it must not be visited again.
        let done = |expr| Ok(Transformed::new(expr, true, TreeNodeRecursion::Jump));
        expr.transform_down(|expr| {
            if let Some(name) = property_asked(&expr) {
                return done(self.property(&name, Kind::Text)?);
            }
            match expr.downcast_ref::<Column>() {
                Some(column) => done(self.column(column.name())?),
                None => Ok(Transformed::no(expr)),
            }
        })
        .data()
    }
}

/// The name in `properties->>'name'`.
fn property_asked(expr: &Expr) -> Option<String> {
    let called = ScalarFunctionExpr::try_downcast_func::<JsonText>(expr.as_ref())?;
    let [object, name] = called.args() else { return None };
    let is_whole =
        object.downcast_ref::<Column>().is_some_and(|column| column.name() == PROPERTIES);
    let is_whole = is_whole && called.fun().name() == JSON_TEXT;
    let name = name.downcast_ref::<Literal>()?.value().try_as_str()??;
    is_whole.then(|| name.to_owned())
}

impl Adapter {
    fn in_file(&self, name: &str) -> Result<Expr> {
        let at = self.file.index_of(name)?;
        Ok(Arc::new(Column::new(name, at)))
    }

    fn column(&self, name: &str) -> Result<Expr> {
        let source = self
            .columns
            .source(name)
            .ok_or_else(|| internal_datafusion_err!("there is no column {name}"))?;
        let data_type =
            || self.columns.schema.field_with_name(name).map(|field| field.data_type().clone());
        match source {
            Source::Same(column) => self.in_file(column),
            Source::Either(first, second) => self.made(
                Derivation::Either,
                data_type()?,
                vec![self.in_file(first)?, self.in_file(second)?],
            ),
            Source::Together(columns) => {
                let columns =
                    columns.iter().map(|column| self.in_file(column)).collect::<Result<_>>()?;
                self.made(Derivation::Together, data_type()?, columns)
            }
            Source::Property(property, kind) => self.property(property, *kind),
            Source::Properties => self.properties(),
            Source::Dimension(name) => self.made(
                Derivation::Dimension(name.clone()),
                DataType::Utf8View,
                vec![self.in_file("dimensions")?],
            ),
        }
    }

    fn property(&self, name: &str, kind: Kind) -> Result<Expr> {
        let own = self.own.iter().find(|own| own.property == name);
        let (is_whole, data_type) = (own.is_some_and(|own| !own.is_astray), type_of(kind));
        let mut columns = Vec::with_capacity(2);
        if let Some(own) = own {
            let column = self.file.field(own.at);
            columns.push(Arc::new(Column::new(column.name(), own.at)) as Expr);
            if is_whole && *column.data_type() == data_type {
                return Ok(columns.remove(0));
            }
        }
        if !is_whole {
            columns.push(self.in_file(PROPERTIES)?);
        }
        self.made(
            Derivation::Property { name: name.to_owned(), kind, has_column: own.is_some() },
            data_type,
            columns,
        )
    }

    fn properties(&self) -> Result<Expr> {
        let names = self.own.iter().map(|own| own.property.clone()).collect();
        let mut columns: Vec<Expr> = self
            .own
            .iter()
            .map(|own| Arc::new(Column::new(self.file.field(own.at).name(), own.at)) as Expr)
            .collect();
        columns.push(self.in_file(PROPERTIES)?);
        self.made(Derivation::Properties(names), DataType::Utf8View, columns)
    }

    fn made(&self, derivation: Derivation, data_type: DataType, args: Vec<Expr>) -> Result<Expr> {
        if args.is_empty() {
            return Ok(lit(ScalarValue::try_from(&data_type)?));
        }
        let function = Arc::new(ScalarUDF::from(DerivedColumn::new(derivation, data_type.clone())));
        let field = Arc::new(Field::new(function.name(), data_type, true));
        let name = function.name().to_owned();
        Ok(Arc::new(ScalarFunctionExpr::new(&name, function, args, field, self.config.clone())))
    }
}
