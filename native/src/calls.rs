//! Runs a complete call of a WebAssembly module through the C API of the wasmtime library that Python has loaded.
//!
//! `invocation.py` and `host.py` in `agentworld_sandbox` implement the same steps in Python and explain them. If a call
//! fails here, Python repeats it to produce the error.

use std::cell::Cell;
use std::ffi::c_void;
use std::mem::transmute;
use std::ptr::null_mut;
use std::sync::OnceLock;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::PyBytes;

use crate::cbor::{Abort, FastResult};
use crate::speculation::Speculation;

/// The wasmtime version whose C headers the declarations below follow, and the sizes of the structures that it fills.
const SUPPORTED_ABI: (&str, [usize; 4]) =
    ("51.0.0", [size_of::<Instance>(), size_of::<Export>(), size_of::<Value>(), size_of::<TypedValue>()]);
/// The trap code of a call that ran past its epoch deadline.
const TRAP_INTERRUPT: u8 = 10;

// These must equal the constants in `agentworld_core.world.modules.sandbox`.
const READ_FUEL: u64 = 5_000;
const PAGE_BYTES: u32 = 64 * 1024;
const MAX_TABLE_ELEMENTS: i64 = 20_000;
/// Only this many bytes of a key are copied, one more than the longest valid key. It must match `host.py`.
const MAX_COPIED_KEY_BYTES: usize = 113;

// These must equal the constants in `instrumentation.py`.
const FUEL_EXPORT: &str = "agentworld:fuel";
const REFUSED_PAGES_EXPORT: &str = "agentworld:refused_pages";
const START_EXPORT: &str = "agentworld:start";
const NEVER_REFUSED: i64 = 1 << 62;

pub type Pointer = *mut c_void;
type Instance = [u64; 2];
/// Wasmtime's handle of an exported function, memory or global.
type Item = [u64; 3];

#[repr(C)]
#[derive(Default)]
struct Export {
    kind: u8,
    item: Item,
}

#[repr(C)]
#[derive(Clone, Copy)]
union Value {
    i32: u32,
    i64: u64,
    all: [u64; 2],
}

/// The value of a global. Only those of type i64 are accessed.
#[repr(C)]
#[derive(Default)]
struct TypedValue {
    kind: u8,
    i64: i64,
    rest: [u64; 2],
}
const KIND_I64: u8 = 1;

/// Declares `Wasmtime`, a table of C function pointers, and a constructor that resolves them by name.
macro_rules! functions {
    ($($name:ident($($kind:ty),*) $(-> $result:ty)?;)*) => {
        pub struct Wasmtime {
            $($name: unsafe extern "C" fn($($kind),*) $(-> $result)?,)*
        }

        impl Wasmtime {
            fn load(address_of: &Bound<'_, PyAny>) -> PyResult<Self> {
                let load = |name| Ok::<_, PyErr>(address_of.call1((name,))?.extract::<usize>()? as *const ());
                // SAFETY: each address is that of the named function, in the version that has these signatures.
                Ok(unsafe {
                    Wasmtime {
                        $($name: transmute::<*const (), unsafe extern "C" fn($($kind),*) $(-> $result)?>(
                            load(stringify!($name))?,
                        ),)*
                    }
                })
            }
        }
    };
}

functions! {
    wasmtime_store_new(Pointer, Pointer, Pointer) -> Pointer;
    wasmtime_store_delete(Pointer);
    wasmtime_store_context(Pointer) -> Pointer;
    wasmtime_store_limiter(Pointer, i64, i64, i64, i64, i64);
    wasmtime_context_set_fuel(Pointer, u64) -> Pointer;
    wasmtime_context_get_fuel(Pointer, *mut u64) -> Pointer;
    wasmtime_context_set_epoch_deadline(Pointer, u64);
    wasmtime_context_get_data(Pointer) -> Pointer;
    wasmtime_caller_context(Pointer) -> Pointer;
    wasmtime_instance_pre_instantiate(Pointer, Pointer, *mut Instance, *mut Pointer) -> Pointer;
    wasmtime_instance_export_get(Pointer, *const Instance, *const u8, usize, *mut Export) -> bool;
    wasmtime_func_call_unchecked(Pointer, *const Item, *mut Value, usize, *mut Pointer) -> Pointer;
    wasmtime_global_get(Pointer, *const Item, *mut TypedValue);
    wasmtime_global_set(Pointer, *const Item, *const TypedValue) -> Pointer;
    wasmtime_memory_data(Pointer, *const Item) -> *mut u8;
    wasmtime_memory_data_size(Pointer, *const Item) -> usize;
    wasmtime_error_delete(Pointer);
    wasmtime_trap_new(*const u8, usize) -> Pointer;
    wasmtime_trap_code(Pointer, *mut u8) -> bool;
    wasm_trap_delete(Pointer);
}

impl Wasmtime {
    /// Calls an export that takes one or two floats and returns one.
    ///
    /// # Safety
    ///
    /// The addresses must be those of a live store's context and of such a function in it. No other thread may use it.
    pub unsafe fn call_with_floats(&self, context: usize, function: usize, arguments: [f64; 2]) -> FastResult<f64> {
        let (mut values, mut trap) = (arguments.map(|number| Value { all: [number.to_bits().to_le(), 0] }), null_mut());
        // SAFETY: see above. `values` has room for the arguments and the result.
        unsafe {
            let error =
                (self.wasmtime_func_call_unchecked)(context as _, function as _, values.as_mut_ptr(), 2, &mut trap);
            self.check(error, trap, &mut 0)?;
            Ok(f64::from_bits(u64::from_le(values[0].i64)))
        }
    }
}

pub static WASMTIME: OnceLock<Wasmtime> = OnceLock::new();

/// Binds the extension to the loaded wasmtime library, and returns the address of the host callback.
///
/// Returns None if the version or the structure sizes differ from `SUPPORTED_ABI`. The linker must define the callback
/// as `agentworld.read` and `agentworld.scan`, with the address of Python's own callback as its data.
#[pyfunction]
pub fn use_wasmtime(version: &str, sizes: [usize; 4], address_of: &Bound<'_, PyAny>) -> PyResult<Option<usize>> {
    if (version, sizes) != SUPPORTED_ABI {
        return Ok(None);
    }
    // Setting the table fails harmlessly if it is already set, which happens when Python reloads its code.
    let _ = WASMTIME.set(Wasmtime::load(address_of)?);
    Ok(Some(host_callback as *const () as usize))
}

/// The fields of Python's `ModuleCall` that are needed here.
#[derive(FromPyObject)]
pub struct ModuleCall {
    entry: PyBackedStr,
    input: PyBackedBytes,
    limits: CallLimits,
    world: Option<Py<PyAny>>,
    instrumented: bool,
}

#[derive(FromPyObject)]
struct CallLimits {
    fuel: u64,
    memory_bytes: i64,
    output_bytes: usize,
}

/// Calls a module without the GIL, and returns its output and the fuel that it used.
///
/// If Python must repeat the call, returns None and the number of epoch ticks that the repetition may take, which is 0
/// if the time is up. `engine` and `linked` are the addresses of the wasmtime engine and the linked module, which
/// Python must keep alive during the call.
#[pyfunction]
pub fn call_module(
    py: Python<'_>,
    engine: usize,
    linked: usize,
    call: ModuleCall,
    mut ticks: u64,
) -> PyResult<(Option<Bound<'_, PyBytes>>, u64)> {
    let Some(wasmtime) = WASMTIME.get() else { return Ok((None, ticks)) };
    match py.detach(|| wasmtime.invoke(engine as Pointer, linked as Pointer, &call, &call.input, None, &mut ticks)) {
        Ok((output, fuel_used)) => Ok((Some(PyBytes::new(py, &output)), fuel_used)),
        Err(Abort::Fallback) => Ok((None, ticks)),
        Err(Abort::Raised(error)) => Err(error),
    }
}

impl Wasmtime {
    /// Runs a call in a new store with `input` instead of `call.input`, and returns its output and the fuel used.
    ///
    /// The module's reads are served by `speculation` if there is one, and otherwise by Python.
    pub fn invoke(
        &self,
        engine: Pointer,
        linked: Pointer,
        call: &ModuleCall,
        input: &[u8],
        speculation: Option<&Speculation>,
        ticks: &mut u64,
    ) -> FastResult<(Vec<u8>, u64)> {
        let access =
            WorldAccess { call, speculation, charged: Cell::new(0), memory: Cell::new(None), raised: Cell::new(None) };
        // SAFETY: the engine and the module are alive, and the store is deleted before `access`, which it points to.
        let result = unsafe {
            let store = (self.wasmtime_store_new)(engine, &raw const access as Pointer, null_mut());
            let result = self.run(store, linked, &access, input, ticks);
            (self.wasmtime_store_delete)(store);
            result
        };
        access.raised.take().map_or(result, |error| Err(Abort::Raised(error)))
    }

    /// Instantiates the module in `store`, copies the input into its memory, and runs its entry point.
    ///
    /// The store must be new. The module must belong to the store's engine, and its exports must have been validated.
    unsafe fn run(
        &self,
        store: Pointer,
        linked: Pointer,
        access: &WorldAccess,
        input: &[u8],
        ticks: &mut u64,
    ) -> FastResult<(Vec<u8>, u64)> {
        let ModuleCall { entry, limits, instrumented, .. } = access.call;
        let (mut instance, mut trap) = (Instance::default(), null_mut());
        let mut values = [Value { all: [0; 2] }; 2];
        // SAFETY: all pointers refer to data in this store or on this stack. `values` matches the signatures of `alloc`,
        // the entry point and the start function, and is fully initialized.
        unsafe {
            let context = (self.wasmtime_store_context)(store);
            (self.wasmtime_store_limiter)(store, limits.memory_bytes, MAX_TABLE_ELEMENTS, 1, 1, 1);
            if !instrumented {
                // Wasmtime checks the fuel only now and then. With one extra unit, an overrun is visible at the end.
                self.check((self.wasmtime_context_set_fuel)(context, limits.fuel + 1), trap, ticks)?;
            }
            (self.wasmtime_context_set_epoch_deadline)(context, *ticks);
            let error = (self.wasmtime_instance_pre_instantiate)(linked, context, &mut instance, &mut trap);
            self.check(error, trap, ticks)?;
            let export = |name: &str| {
                let mut export = Export::default();
                let exists =
                    (self.wasmtime_instance_export_get)(context, &instance, name.as_ptr(), name.len(), &mut export);
                if exists {
                    Ok(export.item)
                } else {
                    Err(Abort::Fallback)
                }
            };
            let fuel_counter = if *instrumented { Some(export(FUEL_EXPORT)?) } else { None };
            if let Some(counter) = &fuel_counter {
                let fuel = TypedValue { kind: KIND_I64, i64: limits.fuel as i64, ..Default::default() };
                self.check((self.wasmtime_global_set)(context, counter, &fuel), trap, ticks)?;
            }
            let mut enter = |name: &str, values: &mut [Value; 2]| {
                let function = export(name)?;
                let error = (self.wasmtime_func_call_unchecked)(context, &function, values.as_mut_ptr(), 2, &mut trap);
                self.check(error, trap, ticks)
            };
            if *instrumented && export(START_EXPORT).is_ok() {
                enter(START_EXPORT, &mut values)?;
            }
            let memory = export("memory")?;
            access.memory.set(Some(memory));

            values[0].i32 = input.len() as u32;
            enter("alloc", &mut values)?;
            let address = values[0].i32;
            slice_of(self.memory(context, &memory), address, input.len())?.copy_from_slice(input);
            values[0].i32 = address;
            values[1].i32 = input.len() as u32;
            enter(entry, &mut values)?;

            let fuel_left = if let Some(counter) = &fuel_counter {
                if self.read_global(context, &export(REFUSED_PAGES_EXPORT)?) != NEVER_REFUSED {
                    return Err(Abort::Fallback);
                }
                self.read_global(context, counter)
            } else {
                let mut tank = 0;
                self.check((self.wasmtime_context_get_fuel)(context, &mut tank), null_mut(), ticks)?;
                tank as i64 - 1
            };
            let fuel_used = (limits.fuel as i64 - fuel_left) as u64 + access.charged.get();
            let (address, length) = ((values[0].i64 >> 32) as u32, values[0].i64 as u32 as usize);
            if fuel_used > limits.fuel || length > limits.output_bytes {
                return Err(Abort::Fallback);
            }
            Ok((slice_of(self.memory(context, &memory), address, length)?.to_vec(), fuel_used))
        }
    }

    /// Returns the value of a global, which must have the type i64.
    unsafe fn read_global(&self, context: Pointer, global: &Item) -> i64 {
        let mut value = TypedValue::default();
        // SAFETY: the global belongs to the context's store, and `value` has the size that wasmtime writes.
        unsafe { (self.wasmtime_global_get)(context, global, &mut value) };
        value.i64
    }

    /// Deletes an error or a trap, if there is one, and then falls back. Sets `ticks` to 0 if the call timed out.
    unsafe fn check(&self, error: Pointer, trap: Pointer, ticks: &mut u64) -> FastResult<()> {
        if error.is_null() && trap.is_null() {
            return Ok(());
        }
        // SAFETY: the caller of a wasmtime function owns the error or trap that it returns.
        unsafe {
            if !error.is_null() {
                (self.wasmtime_error_delete)(error);
            }
            if !trap.is_null() {
                let mut code = 0;
                if (self.wasmtime_trap_code)(trap, &mut code) && code == TRAP_INTERRUPT {
                    *ticks = 0;
                }
                (self.wasm_trap_delete)(trap);
            }
        }
        Err(Abort::Fallback)
    }

    /// Returns the linear memory of an instance. The module must not run while the slice is in use.
    unsafe fn memory<'a>(&self, context: Pointer, memory: &Item) -> &'a mut [u8] {
        // SAFETY: the address and the size stay valid until the module runs again.
        unsafe {
            match (self.wasmtime_memory_data_size)(context, memory) {
                0 => &mut [],
                size => std::slice::from_raw_parts_mut((self.wasmtime_memory_data)(context, memory), size),
            }
        }
    }
}

fn slice_of(memory: &mut [u8], address: u32, length: usize) -> FastResult<&mut [u8]> {
    memory.get_mut(address as usize..).and_then(|rest| rest.get_mut(..length)).ok_or(Abort::Fallback)
}

/// The host state of one call, which serves the module's reads.
struct WorldAccess<'a> {
    call: &'a ModuleCall,
    speculation: Option<&'a Speculation>,
    /// The fuel that reads have used so far.
    charged: Cell<u64>,
    /// None until the module has been instantiated.
    memory: Cell<Option<Item>>,
    /// The exception that Python raised during a read, if any.
    raised: Cell<Option<PyErr>>,
}

/// The host function behind both `read` and `scan`, which are told apart by their number of arguments.
///
/// For a call that Python started, this forwards to Python's callback at the address `python`.
unsafe extern "C" fn host_callback(python: Pointer, caller: Pointer, values: *mut Value, count: usize) -> Pointer {
    // The table is always set here, because `use_wasmtime` sets it before it returns this function's address.
    let Some(wasmtime) = WASMTIME.get() else { return null_mut() };
    // SAFETY: the store's data is the `WorldAccess` from `invoke`, or null if Python created the store. The linker
    // passes Python's callback as `python`. The module is suspended in this call, and passed `count` values of type
    // i32.
    unsafe {
        let context = (wasmtime.wasmtime_caller_context)(caller);
        let Some(access) = ((wasmtime.wasmtime_context_get_data)(context) as *const WorldAccess).as_ref() else {
            type Callback = unsafe extern "C" fn(Pointer, Pointer, *mut Value, usize) -> Pointer;
            return transmute::<Pointer, Callback>(python)(null_mut(), caller, values, count);
        };
        let values = std::slice::from_raw_parts_mut(values, count);
        let mut arguments = [0; 6];
        arguments.iter_mut().zip(&*values).for_each(|(number, value)| *number = value.i32);
        let result = access.memory.get().ok_or(Abort::Fallback).and_then(|memory| {
            let memory = wasmtime.memory(context, &memory);
            access.serve(memory, &arguments[..count])
        });
        match result {
            Ok(number) => {
                values[0].i32 = number;
                return null_mut();
            }
            Err(Abort::Raised(error)) => access.raised.set(Some(error)),
            Err(Abort::Fallback) => (),
        }
        (wasmtime.wasmtime_trap_new)(b"stopped".as_ptr(), 7)
    }
}

impl WorldAccess<'_> {
    /// Serves a read (four arguments) or a scan (six), and returns the size of the result.
    ///
    /// The result is copied to the module's buffer only if it fits. A read of a missing key returns -1.
    fn serve(&self, memory: &mut [u8], arguments: &[u32]) -> FastResult<u32> {
        self.charge(READ_FUEL)?;
        let mut key = |address, size| {
            slice_of(memory, address, size as usize).map(|key| key[..key.len().min(MAX_COPIED_KEY_BYTES)].to_vec())
        };
        let (data, buffer, capacity) = match (arguments, self.speculation) {
            (&[address, size, buffer, capacity], speculation) => {
                let key = key(address, size)?;
                let data = if let Some(speculation) = speculation { speculation.read(key)? } else { self.read(&key)? };
                let Some(data) = data else { return Ok(u32::MAX) };
                (data, buffer, capacity)
            }
            (&[address, size, end, end_size, buffer, capacity], speculation) => {
                let (start, end, page_capacity) = (key(address, size)?, key(end, end_size)?, capacity.min(PAGE_BYTES));
                let (page, count) = match speculation {
                    Some(speculation) => speculation.scan(start, end, page_capacity)?,
                    None => self.scan(&start, &end, page_capacity)?,
                };
                self.charge(READ_FUEL / 5 * count)?;
                (page, buffer, capacity)
            }
            _ => return Err(Abort::Fallback),
        };
        if data.len() <= capacity as usize {
            slice_of(memory, buffer, data.len())?.copy_from_slice(&data);
        }
        Ok(data.len() as u32)
    }

    fn read(&self, key: &[u8]) -> FastResult<Option<Vec<u8>>> {
        self.with_world(|world| {
            let value = world.call_method1(intern!(world.py(), "read"), (key,))?;
            if value.is_none() {
                Ok(None)
            } else {
                Ok(Some(bytes_of(&value)?))
            }
        })
    }

    fn scan(&self, start: &[u8], end: &[u8], capacity: u32) -> FastResult<(Vec<u8>, u64)> {
        self.with_world(|world| {
            let (page, count) = world.call_method1(intern!(world.py(), "scan"), (start, end, capacity))?.extract()?;
            Ok((bytes_of(&page)?, count))
        })
    }

    /// Acquires the GIL and runs `request` on the call's Python world object. Falls back if the call has none.
    fn with_world<T>(&self, request: impl FnOnce(&Bound<'_, PyAny>) -> FastResult<T>) -> FastResult<T> {
        let world = self.call.world.as_ref().ok_or(Abort::Fallback)?;
        Python::try_attach(|py| request(world.bind(py))).unwrap_or(Err(Abort::Fallback))
    }

    fn charge(&self, fuel: u64) -> FastResult<()> {
        self.charged.set(self.charged.get() + fuel);
        if self.charged.get() > self.call.limits.fuel {
            Err(Abort::Fallback)
        } else {
            Ok(())
        }
    }
}

fn bytes_of(item: &Bound<'_, PyAny>) -> FastResult<Vec<u8>> {
    Ok(item.cast::<PyBytes>().map_err(|_| Abort::Fallback)?.as_bytes().to_vec())
}
