//! The module `trmq._kernel`. `src/trmq/_kernel.pyi` describes it.

mod select;

use pyo3::prelude::*;

#[pymodule]
fn _kernel(module: &Bound<PyModule>) -> PyResult<()> {
    select::register(module)?;
    Ok(())
}
