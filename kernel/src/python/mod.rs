//! The module `trmq._kernel`. `src/trmq/_kernel.pyi` describes it.

use pyo3::prelude::*;

#[pymodule]
fn _kernel(module: &Bound<PyModule>) -> PyResult<()> {
    let _ = module;
    Ok(())
}
