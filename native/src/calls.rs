//! Runs a complete call of a WebAssembly module through the C API of the wasmtime library that Python has loaded.
//!
//! `invocation.py` and `host.py` in `agentworld_sandbox` implement the same steps in Python and explain them. If a call
//! fails here, Python repeats it to produce the error.

use std::ffi::c_void;
use std::mem::transmute;
use std::ptr::null_mut;
use std::sync::OnceLock;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::PyBytes;

use crate::cbor::{Abort, FastResult};
use crate::memory_reset::{Image, MemoryReset, Reset};
use crate::overlay::Overlay;
use crate::reading::{self, ReadSet, Scan};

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
const STATE_EXPORT: &str = "agentworld:state:";
const NEVER_REFUSED: i64 = 1 << 62;

/// An instance with more memory is not reused. Wasmtime maps a new memory faster than it could be copied.
const MAX_REUSED_MEMORY_BYTES: usize = 1024 * 1024;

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

/// The value of a global. Only those of the types i32 and i64 are set.
#[repr(C)]
#[derive(Default)]
struct TypedValue {
    kind: u8,
    i64: i64,
    rest: [u64; 2],
}
const KIND_I32: u8 = 0;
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
    wasmtime_context_set_data(Pointer, Pointer);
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

/// Calls one module, and has at most one instance of it.
///
/// Every call needs an instance in its initial state. Copying the memory and the globals of a used one back is cheaper
/// than creating another, so the slot keeps its last instance if those two are all that the module can change.
#[pyclass]
pub struct Slot {
    engine: usize,
    linked: usize,
    has_been_used: bool,
    /// The initial memory of the module. It is saved only at the second call, because many slots get just one.
    image: Option<Image>,
    used: Option<Live>,
    /// Whether an instance that is gone has had a provisional reset that may have missed a page.
    has_missed_write: bool,
}

/// A store with its only instance.
struct Live {
    store: usize,
    instance: Instance,
    /// The globals that the module can change, with their initial values. None if the instance cannot be reused.
    globals: Option<Vec<(Item, TypedValue)>>,
    memory_reset: MemoryReset,
}

impl Drop for Live {
    fn drop(&mut self) {
        if let Some(wasmtime) = WASMTIME.get() {
            // SAFETY: this owns the store, and no call is running in it.
            unsafe { (wasmtime.wasmtime_store_delete)(self.store as Pointer) };
        }
    }
}

#[pymethods]
impl Slot {
    /// Takes the addresses of a wasmtime engine and of a module that was linked for it. Python must keep both alive.
    #[new]
    fn new(engine: usize, linked: usize) -> Self {
        Slot { engine, linked, has_been_used: false, image: None, used: None, has_missed_write: false }
    }

    /// Returns the kept instance to wasmtime's pool.
    fn clear(&mut self) {
        self.used = None;
    }

    /// Calls a module without the GIL, and returns its output, the fuel that it used and whether it has read the world.
    ///
    /// Reads are served from `world`, or without one by the call's Python object. If Python must repeat the call, the
    /// output is None, and the number is that of the epoch ticks that the repetition may take: 0 if the time is up.
    fn call<'py>(
        &mut self,
        py: Python<'py>,
        call: ModuleCall,
        mut ticks: u64,
        world: Option<&mut Overlay>,
    ) -> PyResult<(Option<Bound<'py, PyBytes>>, u64, bool)> {
        let mut access = WorldAccess::new(&call, world, None);
        match py.detach(|| self.invoke(&mut access, &call.input, &mut ticks, Reset::Complete)) {
            Ok((output, fuel_used)) => Ok((Some(PyBytes::new(py, &output)), fuel_used, access.charged > 0)),
            Err(Abort::Fallback) => Ok((None, ticks, false)),
            Err(Abort::Raised(error)) => Err(error),
        }
    }
}

impl Slot {
    /// Returns whether each call with a provisional reset since the last time has started with the initial memory.
    pub fn confirm_resets(&mut self) -> bool {
        let is_confirmed = self.used.as_mut().is_none_or(|live| live.memory_reset.confirm());
        !std::mem::take(&mut self.has_missed_write) && is_confirmed
    }

    /// Runs a call with `input` instead of its own, and returns its output and the fuel used.
    pub fn invoke(
        &mut self,
        access: &mut WorldAccess,
        input: &[u8],
        ticks: &mut u64,
        reset: Reset,
    ) -> FastResult<(Vec<u8>, u64)> {
        let wasmtime = WASMTIME.get().ok_or(Abort::Fallback)?;
        let (call, address) = (access.call, access as *mut WorldAccess);
        // SAFETY: the engine and the module are alive. The store uses its pointer to `access` only while the module
        // runs, and gets a new one before each call.
        let result = unsafe {
            self.prepare(wasmtime, call, ticks, reset).and_then(|mut live| {
                let result = wasmtime.run(&live, address, input, ticks);
                let size = wasmtime.memory_of(&live).map(|memory| memory.len()).ok();
                if result.is_ok()
                    && live.globals.is_some()
                    && self.image.as_ref().is_some_and(|old| size == Some(old.size))
                {
                    self.used = Some(live);
                } else if live.memory_reset.is_unconfirmed {
                    self.has_missed_write |= !live.memory_reset.confirm();
                }
                result
            })
        };
        access.raised.take().map_or(result, |error| Err(Abort::Raised(error)))
    }

    /// Returns an instance of the module in its initial state, with the limits of a call.
    unsafe fn prepare(
        &mut self,
        wasmtime: &Wasmtime,
        call: &ModuleCall,
        ticks: &mut u64,
        reset: Reset,
    ) -> FastResult<Live> {
        let (engine, linked, is_repeated) =
            (self.engine, self.linked, std::mem::replace(&mut self.has_been_used, true));
        // SAFETY: the items belong to the store, and no call is running in it. The image has the size of the memory,
        // which wasmtime has mapped privately.
        unsafe {
            if let (Some(live), Some(image)) = (&mut self.used, &self.image) {
                let (context, memory) = (wasmtime.limit(live, call, ticks)?, wasmtime.memory_of(live)?);
                live.memory_reset.reset(memory, image, reset);
                for (global, value) in live.globals.iter().flatten() {
                    wasmtime.check((wasmtime.wasmtime_global_set)(context, global, value), null_mut(), ticks)?;
                }
                return self.used.take().ok_or(Abort::Fallback);
            }
            let store = (wasmtime.wasmtime_store_new)(engine as Pointer, null_mut(), null_mut());
            let mut live = Live {
                store: store as usize,
                instance: Instance::default(),
                globals: None,
                memory_reset: MemoryReset::default(),
            };
            let (context, mut trap) = (wasmtime.limit(&live, call, ticks)?, null_mut());
            let error =
                (wasmtime.wasmtime_instance_pre_instantiate)(linked as Pointer, context, &mut live.instance, &mut trap);
            wasmtime.check(error, trap, ticks)?;
            // Instrumented code has not run yet, because the host calls its start function.
            let memory = wasmtime.memory_of(&live)?;
            if is_repeated && call.instrumented && memory.len() <= MAX_REUSED_MEMORY_BYTES {
                live.globals = wasmtime.read_state_globals(&live);
                if live.globals.is_some() {
                    self.image.get_or_insert_with(|| Image::of(memory));
                }
            }
            Ok(live)
        }
    }
}

impl Live {
    unsafe fn context(&self, wasmtime: &Wasmtime) -> Pointer {
        // SAFETY: the store is alive.
        unsafe { (wasmtime.wasmtime_store_context)(self.store as Pointer) }
    }
}

impl Wasmtime {
    /// Gives a store the limits of a call, and returns its context.
    unsafe fn limit(&self, live: &Live, call: &ModuleCall, ticks: &mut u64) -> FastResult<Pointer> {
        // SAFETY: the store is alive.
        unsafe {
            let context = live.context(self);
            (self.wasmtime_store_limiter)(live.store as Pointer, call.limits.memory_bytes, MAX_TABLE_ELEMENTS, 1, 1, 1);
            if !call.instrumented {
                // Wasmtime checks the fuel only now and then. With one extra unit, an overrun is visible at the end.
                self.check((self.wasmtime_context_set_fuel)(context, call.limits.fuel + 1), null_mut(), ticks)?;
            }
            (self.wasmtime_context_set_epoch_deadline)(context, *ticks);
            Ok(context)
        }
    }

    unsafe fn export(&self, live: &Live, name: &str) -> FastResult<Item> {
        let mut export = Export::default();
        // SAFETY: the instance belongs to the store, and `export` has the size that wasmtime writes.
        let exists = unsafe {
            (self.wasmtime_instance_export_get)(
                live.context(self),
                &live.instance,
                name.as_ptr(),
                name.len(),
                &mut export,
            )
        };
        exists.then_some(export.item).ok_or(Abort::Fallback)
    }

    /// Returns the globals that an instrumented module can change, with their values.
    ///
    /// Returns None if the module has other state than those and its memory, or if one of them is not an integer.
    unsafe fn read_state_globals(&self, live: &Live) -> Option<Vec<(Item, TypedValue)>> {
        // SAFETY: only the instrumentation exports these names, and it gives them to globals.
        let globals: Vec<_> = unsafe {
            let items = (0..).map_while(|number| self.export(live, &format!("{STATE_EXPORT}{number}")).ok());
            items.map(|global| (global, self.read_global(live.context(self), &global))).collect()
        };
        let are_integers = globals.iter().all(|(_, value)| matches!(value.kind, KIND_I32 | KIND_I64));
        (are_integers && !globals.is_empty()).then_some(globals)
    }

    /// Copies the input into the memory of a prepared instance, and runs its entry point.
    ///
    /// The module's exports must have been validated.
    unsafe fn run(
        &self,
        live: &Live,
        access: *mut WorldAccess,
        input: &[u8],
        ticks: &mut u64,
    ) -> FastResult<(Vec<u8>, u64)> {
        let (mut values, mut trap) = ([Value { all: [0; 2] }; 2], null_mut());
        // SAFETY: all pointers refer to data in this store or on this stack. `values` matches the signatures of `alloc`,
        // the entry point and the start function, and is fully initialized.
        unsafe {
            let ModuleCall { entry, limits, instrumented, .. } = (*access).call;
            let (context, export) = (live.context(self), |name: &str| self.export(live, name));
            (self.wasmtime_context_set_data)(context, access as Pointer);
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
            (*access).memory = Some(memory);

            values[0].i32 = input.len() as u32;
            enter("alloc", &mut values)?;
            let address = values[0].i32;
            slice_of(self.memory(context, &memory), address, input.len())?.copy_from_slice(input);
            values[0].i32 = address;
            values[1].i32 = input.len() as u32;
            enter(entry, &mut values)?;

            let fuel_left = if let Some(counter) = &fuel_counter {
                if self.read_global(context, &export(REFUSED_PAGES_EXPORT)?).i64 != NEVER_REFUSED {
                    return Err(Abort::Fallback);
                }
                self.read_global(context, counter).i64
            } else {
                let mut tank = 0;
                self.check((self.wasmtime_context_get_fuel)(context, &mut tank), null_mut(), ticks)?;
                tank as i64 - 1
            };
            let fuel_used = (limits.fuel as i64 - fuel_left) as u64 + (*access).charged;
            let (address, length) = ((values[0].i64 >> 32) as u32, values[0].i64 as u32 as usize);
            if fuel_used > limits.fuel || length > limits.output_bytes {
                return Err(Abort::Fallback);
            }
            Ok((slice_of(self.memory(context, &memory), address, length)?.to_vec(), fuel_used))
        }
    }

    unsafe fn read_global(&self, context: Pointer, global: &Item) -> TypedValue {
        let mut value = TypedValue::default();
        // SAFETY: the global belongs to the context's store, and `value` has the size that wasmtime writes.
        unsafe { (self.wasmtime_global_get)(context, global, &mut value) };
        value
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

    /// Looks up the export of an instance's memory, and returns it like `memory`.
    unsafe fn memory_of<'a>(&self, live: &Live) -> FastResult<&'a mut [u8]> {
        // SAFETY: the store is alive, and the export belongs to it.
        unsafe { Ok(self.memory(live.context(self), &self.export(live, "memory")?)) }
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
pub struct WorldAccess<'a> {
    call: &'a ModuleCall,
    /// None if Python serves the reads.
    world: Option<&'a mut Overlay>,
    /// A speculative call records its reads and scans here.
    read_set: Option<&'a mut ReadSet>,
    /// The fuel that reads have used so far.
    charged: u64,
    /// None until the module has been instantiated.
    memory: Option<Item>,
    /// The exception that Python raised during a read, if any.
    raised: Option<PyErr>,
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
        let Some(access) = ((wasmtime.wasmtime_context_get_data)(context) as *mut WorldAccess).as_mut() else {
            type Callback = unsafe extern "C" fn(Pointer, Pointer, *mut Value, usize) -> Pointer;
            return transmute::<Pointer, Callback>(python)(null_mut(), caller, values, count);
        };
        let values = std::slice::from_raw_parts_mut(values, count);
        let mut arguments = [0; 6];
        arguments.iter_mut().zip(&*values).for_each(|(number, value)| *number = value.i32);
        let result = access.memory.ok_or(Abort::Fallback).and_then(|memory| {
            let memory = wasmtime.memory(context, &memory);
            access.serve(memory, &arguments[..count])
        });
        match result {
            Ok(number) => {
                values[0].i32 = number;
                return null_mut();
            }
            Err(Abort::Raised(error)) => access.raised = Some(error),
            Err(Abort::Fallback) => (),
        }
        (wasmtime.wasmtime_trap_new)(b"stopped".as_ptr(), 7)
    }
}

impl<'a> WorldAccess<'a> {
    pub fn new(call: &'a ModuleCall, world: Option<&'a mut Overlay>, read_set: Option<&'a mut ReadSet>) -> Self {
        WorldAccess { call, world, read_set, charged: 0, memory: None, raised: None }
    }

    /// Serves a read (four arguments) or a scan (six), and returns the size of the result.
    ///
    /// The result is copied to the module's buffer only if it fits. A read of a missing key returns -1.
    fn serve(&mut self, memory: &mut [u8], arguments: &[u32]) -> FastResult<u32> {
        self.charge(READ_FUEL)?;
        let mut key = |address, size| {
            slice_of(memory, address, size as usize).map(|key| key[..key.len().min(MAX_COPIED_KEY_BYTES)].to_vec())
        };
        match *arguments {
            [address, size, buffer, capacity] => {
                let key = key(address, size)?;
                let value = self.read(&key)?;
                let size = value.as_ref().map_or(Ok(u32::MAX), |data| deliver(data, memory, buffer, capacity))?;
                self.read_set.as_mut().map_or(Ok(()), |set| set.add_read(key, value))?;
                Ok(size)
            }
            [address, size, end, end_size, buffer, capacity] => {
                let (start, end, room) = (key(address, size)?, key(end, end_size)?, capacity.min(PAGE_BYTES));
                let (page, count) = self.scan(&start, &end, room)?;
                self.charge(READ_FUEL / 5 * count)?;
                let size = deliver(&page, memory, buffer, capacity)?;
                self.read_set.as_mut().map_or(Ok(()), |set| set.add_scan(Scan { start, end, room, page }))?;
                Ok(size)
            }
            _ => Err(Abort::Fallback),
        }
    }

    fn read(&self, key: &[u8]) -> FastResult<Option<Vec<u8>>> {
        if let Some(world) = &self.world {
            return Ok(reading::read(world, key).map(Vec::from));
        }
        self.with_world(|world| {
            let value = world.call_method1(intern!(world.py(), "read"), (key,))?;
            if value.is_none() {
                Ok(None)
            } else {
                Ok(Some(bytes_of(&value)?))
            }
        })
    }

    fn scan(&mut self, start: &[u8], end: &[u8], capacity: u32) -> FastResult<(Vec<u8>, u64)> {
        if let Some(world) = &mut self.world {
            return reading::scan(world, start, end, capacity).ok_or(Abort::Fallback);
        }
        self.with_world(|world| {
            let (page, count) = world.call_method1(intern!(world.py(), "scan"), (start, end, capacity))?.extract()?;
            Ok((bytes_of(&page)?, count))
        })
    }

    /// Acquires the GIL and runs `request` on the call's Python world object. Falls back if the call has none.
    ///
    /// A speculative call falls back too, because that object lacks the changes of the calls before it.
    fn with_world<T>(&self, request: impl FnOnce(&Bound<'_, PyAny>) -> FastResult<T>) -> FastResult<T> {
        let world = self.call.world.as_ref().filter(|_| self.read_set.is_none()).ok_or(Abort::Fallback)?;
        Python::try_attach(|py| request(world.bind(py))).unwrap_or(Err(Abort::Fallback))
    }

    fn charge(&mut self, fuel: u64) -> FastResult<()> {
        self.charged += fuel;
        if self.charged > self.call.limits.fuel {
            Err(Abort::Fallback)
        } else {
            Ok(())
        }
    }
}

/// Copies an answer into the module's buffer if it fits, and returns its size.
fn deliver(data: &[u8], memory: &mut [u8], buffer: u32, capacity: u32) -> FastResult<u32> {
    if data.len() <= capacity as usize {
        slice_of(memory, buffer, data.len())?.copy_from_slice(data);
    }
    Ok(data.len() as u32)
}

fn bytes_of(item: &Bound<'_, PyAny>) -> FastResult<Vec<u8>> {
    Ok(item.cast::<PyBytes>().map_err(|_| Abort::Fallback)?.as_bytes().to_vec())
}
