package vfs

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
)

// Op is an operation of a [Mem] or of its files, for fault injection.
type Op string

// The operations that [Mem.Inject] can make fail.
const (
	OpCreate   Op = "create"
	OpOpen     Op = "open"
	OpLink     Op = "link"
	OpRename   Op = "rename"
	OpRemove   Op = "remove"
	OpSyncDir  Op = "syncdir"
	OpRead     Op = "read"
	OpWrite    Op = "write"
	OpTruncate Op = "truncate"
	OpAllocate Op = "allocate"
	OpSync     Op = "sync"
	OpMap      Op = "map"
)

// sectorSize is the unit in bytes that a disk writes completely or not at all.
const sectorSize = 512

// Mem is a file system in memory that simulates crashes. [Mem.Crash] returns the files as they may be after a power
// failure. It loses as much as POSIX permits:
//
//   - any sector that was written after the last Sync of its file,
//   - any change of a file's length after the last Sync,
//   - any creation, link, rename or removal after the last SyncDir.
//
// A write that fails because of [Mem.Inject] has written the first half of its bytes. After a Sync that failed in this
// way, the unsynced sectors count as clean, as on Linux: a later Sync makes them durable only if they were written
// again.
//
// A directory can be renamed only if its changes are durable, and changed again only when the rename is durable. A file
// cannot grow while it is mapped. The methods of a Mem and of its files may be called concurrently.
type Mem struct {
	mu          sync.Mutex
	names       tree           // the files and directories as programs see them
	synced      tree           // the same, with only the changes that are durable
	unsyncedOps []nameOp       // changes of names since the last SyncDir, oldest first
	locked      map[string]int // for each file, the number of shared locks, or exclusiveLock
	inUse       int            // number of open files and mapped regions
	fault       func(op Op, name string) error
}

// exclusiveLock takes the place of a file's count of shared locks while the file is locked exclusively.
const exclusiveLock = -1

// tree maps the path of each file to its inode, and the path of each directory to nil.
type tree map[string]*inode

// nameOp is a create, link, rename or removal, which is recorded so that a simulated crash can lose it. It removes
// oldName, and then links newName to file. Either name may be empty. If dir is true, oldName is a directory, which is
// renamed or removed with all its contents.
type nameOp struct {
	oldName, newName string
	file             *inode
	dir              bool
}

// inode holds the contents of an in-memory file, both as readers see them and as they would survive a crash.
type inode struct {
	mu     sync.Mutex
	data   []byte // what readers see
	synced []byte // what is durable
	// unflushedSectors are those that a failed Sync has marked as clean without making them durable. Later syncs skip
	// them until they are written again. The key is the sector's number, and the value its contents at the failure.
	unflushedSectors map[int]string
	maps             int // number of open mappings
}

// NewMem returns an empty file system.
func NewMem() *Mem {
	return &Mem{names: tree{".": nil, "/": nil}, synced: tree{".": nil, "/": nil}, locked: map[string]int{}}
}

// Inject installs a hook that is called before each operation. If it returns an error, the operation fails with that
// error. name is the name with which the file was opened or created. Inject(nil) removes the hook.
func (m *Mem) Inject(fault func(op Op, name string) error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.fault = fault
}

// Crash returns the file system as it may be after a power failure. rng selects what is lost; if it is nil, everything
// that can be lost is lost. The receiver does not change, but must not be in use.
func (m *Mem) Crash(rng *rand.Rand) *Mem {
	m.mu.Lock()
	defer m.mu.Unlock()
	after := NewMem()
	names := m.survivingNames(rng)
	// Hard links must still share an inode afterwards. A directory's inode is nil, and stays so.
	newInodes := map[*inode]*inode{nil: nil}
	// Sort the names, so that the same rng always gives the same result.
	for _, name := range slices.Sorted(maps.Keys(names)) {
		old := names[name]
		if _, known := newInodes[old]; !known {
			data := old.crash(rng)
			newInodes[old] = &inode{data: data, synced: slices.Clone(data)}
		}
		after.names[name], after.synced[name] = newInodes[old], newInodes[old]
	}
	return after
}

// survivingNames returns the directory tree after a simulated power failure. rng decides which unsynced creations,
// links, renames and removals survive. If rng is nil, none do. m.mu must be held.
func (m *Mem) survivingNames(rng *rand.Rand) tree {
	names := maps.Clone(m.synced)
	if rng == nil {
		return names
	}
	// A journaling file system loses only the latest changes; others may lose any.
	journaledOps := rng.IntN(len(m.unsyncedOps) + 1)
	hasJournal := rng.IntN(2) != 0
	for i, op := range m.unsyncedOps {
		survives := i < journaledOps
		if !hasJournal {
			survives = rng.IntN(2) == 0
		}
		if survives {
			op.apply(names)
		}
	}
	return names
}

// crash returns the file's contents after a simulated power failure. rng decides whether each unsynced sector and an
// unsynced change of length survive. If rng is nil, none of them do.
func (n *inode) crash(rng *rand.Rand) []byte {
	n.mu.Lock()
	defer n.mu.Unlock()
	if rng == nil {
		return slices.Clone(n.synced)
	}
	size := len(n.synced)
	if rng.IntN(2) == 0 {
		size = len(n.data)
	}
	out := make([]byte, size)
	copy(out, n.synced)
	for at := 0; at < min(size, len(n.data)); at += sectorSize {
		end := min(at+sectorSize, size, len(n.data))
		if !bytes.Equal(out[at:end], n.data[at:end]) && rng.IntN(2) == 0 {
			copy(out[at:end], n.data[at:end])
		}
	}
	return out
}

// apply performs the create, link, rename or removal on the directory tree names.
func (op nameOp) apply(names tree) {
	if op.dir {
		names.moveDir(op.oldName, op.newName)
		return
	}
	if op.oldName != "" {
		delete(names, op.oldName)
	}
	// A simulated crash may have lost the parent directory.
	if _, exists := names[filepath.Dir(op.newName)]; exists && op.file != nil {
		names[op.newName] = op.file
	}
}

// moveDir renames a directory and every path below it. If newDir is empty, it removes them instead.
func (t tree) moveDir(oldDir, newDir string) {
	for _, name := range slices.Collect(maps.Keys(t)) {
		if name != oldDir && !strings.HasPrefix(name, oldDir+string(filepath.Separator)) {
			continue
		}
		file := t[name]
		delete(t, name)
		if newDir != "" {
			t[newDir+name[len(oldDir):]] = file
		}
	}
}

// parent returns the directory whose sync makes op durable. For a rename, that is the directory of the new name.
func (op nameOp) parent() string {
	if op.newName != "" {
		return filepath.Dir(op.newName)
	}
	return filepath.Dir(op.oldName)
}

// applyUnsynced applies a directory operation, and records it as not yet synced. m.mu must be held.
func (m *Mem) applyUnsynced(op nameOp) {
	op.apply(m.names)
	m.unsyncedOps = append(m.unsyncedOps, op)
}

// injectFaultOrLock starts an operation by calling the fault injection hook. On success, it returns with m.mu locked.
func (m *Mem) injectFaultOrLock(op Op, name string) error {
	m.mu.Lock()
	fault := m.fault
	if fault != nil {
		m.mu.Unlock() // fault may block, or use the file system
		if err := fault(op, name); err != nil {
			return &fs.PathError{Op: string(op), Path: name, Err: err}
		}
		m.mu.Lock()
	}
	return nil
}

// injectFault returns the error, if any, that the fault injection hook chooses for an operation.
func (m *Mem) injectFault(op Op, name string) error {
	if err := m.injectFaultOrLock(op, name); err != nil {
		return err
	}
	m.mu.Unlock()
	return nil
}

// MkdirAll implements [FS]. It stores each directory as a name with a nil inode. The name also goes into m.synced at
// once, so it survives a simulated crash.
func (m *Mem) MkdirAll(dir string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for d := filepath.Clean(dir); !m.isDir(d); d = filepath.Dir(d) {
		m.names[d], m.synced[d] = nil, nil
	}
	return nil
}

// isDir reports whether there is a directory with this name. m.mu must be held.
func (m *Mem) isDir(name string) bool {
	n, exists := m.names[name]
	return exists && n == nil
}

// List implements [FS].
func (m *Mem) List(dir string) ([]string, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	dir = filepath.Clean(dir)
	if !m.isDir(dir) {
		return nil, &fs.PathError{Op: "list", Path: dir, Err: fs.ErrNotExist}
	}
	var names []string
	for name := range m.names {
		if filepath.Dir(name) == dir && name != dir {
			names = append(names, filepath.Base(name))
		}
	}
	slices.Sort(names)
	return names, nil
}

// Create implements [FS].
func (m *Mem) Create(name string) (File, error) {
	if err := m.injectFaultOrLock(OpCreate, name); err != nil {
		return nil, err
	}
	defer m.mu.Unlock()
	name = filepath.Clean(name)
	if _, exists := m.names[name]; exists {
		return nil, &fs.PathError{Op: "create", Path: name, Err: fs.ErrExist}
	}
	if !m.isDir(filepath.Dir(name)) {
		return nil, &fs.PathError{Op: "create", Path: name, Err: fs.ErrNotExist}
	}
	n := &inode{}
	m.applyUnsynced(nameOp{newName: name, file: n})
	m.inUse++
	return &memFile{fs: m, inode: n, name: name, writable: true}, nil
}

// Open implements [FS].
func (m *Mem) Open(name string, writable bool) (File, error) {
	if err := m.injectFaultOrLock(OpOpen, name); err != nil {
		return nil, err
	}
	defer m.mu.Unlock()
	name = filepath.Clean(name)
	n := m.names[name]
	if n == nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrNotExist}
	}
	m.inUse++
	return &memFile{fs: m, inode: n, name: name, writable: writable}, nil
}

// Link implements [FS].
func (m *Mem) Link(oldName, newName string) error {
	if err := m.injectFaultOrLock(OpLink, newName); err != nil {
		return err
	}
	defer m.mu.Unlock()
	oldName, newName = filepath.Clean(oldName), filepath.Clean(newName)
	n := m.names[oldName]
	if n == nil || !m.isDir(filepath.Dir(newName)) {
		return &fs.PathError{Op: "link", Path: oldName, Err: fs.ErrNotExist}
	}
	if _, exists := m.names[newName]; exists {
		return &fs.PathError{Op: "link", Path: newName, Err: fs.ErrExist}
	}
	m.applyUnsynced(nameOp{newName: newName, file: n})
	return nil
}

// Rename implements [FS].
func (m *Mem) Rename(oldName, newName string) error {
	if err := m.injectFaultOrLock(OpRename, oldName); err != nil {
		return err
	}
	defer m.mu.Unlock()
	oldName, newName = filepath.Clean(oldName), filepath.Clean(newName)
	n, exists := m.names[oldName]
	_, taken := m.names[newName]
	isDir := m.isDir(oldName)
	// The simulation renames a directory only if its contents are synced. To move it to another directory, the names of
	// both must be durable too.
	_, oldIsDurable := m.synced[oldName]
	_, parentIsDurable := m.synced[filepath.Dir(newName)]
	switch {
	case !exists:
		return &fs.PathError{Op: "rename", Path: oldName, Err: fs.ErrNotExist}
	case !m.isDir(filepath.Dir(newName)):
		return &fs.PathError{Op: "rename", Path: newName, Err: fs.ErrNotExist}
	case isDir && filepath.Dir(oldName) != filepath.Dir(newName) && !(oldIsDurable && parentIsDurable):
		return &fs.PathError{Op: "rename", Path: oldName, Err: errors.New("a directory's name is not durable")}
	case isDir && taken, m.isDir(newName):
		return &fs.PathError{Op: "rename", Path: newName, Err: fs.ErrExist}
	case isDir && slices.ContainsFunc(m.unsyncedOps, func(op nameOp) bool { return op.parent() == oldName }):
		err := errors.New("the directory has changes that are not durable")
		return &fs.PathError{Op: "rename", Path: oldName, Err: err}
	}
	m.applyUnsynced(nameOp{oldName: oldName, newName: newName, file: n, dir: isDir})
	return nil
}

// Remove implements [FS].
func (m *Mem) Remove(name string) error {
	if err := m.injectFaultOrLock(OpRemove, name); err != nil {
		return err
	}
	defer m.mu.Unlock()
	name = filepath.Clean(name)
	if _, exists := m.names[name]; !exists {
		return &fs.PathError{Op: "remove", Path: name, Err: fs.ErrNotExist}
	}
	isDir := m.isDir(name)
	for other := range m.names {
		if isDir && filepath.Dir(other) == name && other != name {
			return &fs.PathError{Op: "remove", Path: name, Err: syscall.ENOTEMPTY}
		}
	}
	m.applyUnsynced(nameOp{oldName: name, dir: isDir})
	return nil
}

// SyncDir implements [FS]. It moves the pending changes in dir to the tree that survives a crash. It fails if dir
// itself has an unsynced rename, which the simulation does not support.
func (m *Mem) SyncDir(dir string) error {
	if err := m.injectFaultOrLock(OpSyncDir, dir); err != nil {
		return err
	}
	defer m.mu.Unlock()
	dir = filepath.Clean(dir)
	if slices.ContainsFunc(m.unsyncedOps, func(op nameOp) bool { return op.dir && op.newName == dir }) {
		return &fs.PathError{Op: "sync", Path: dir, Err: errors.New("the rename of the directory is not durable")}
	}
	rest := m.unsyncedOps[:0]
	for _, op := range m.unsyncedOps {
		if op.parent() == dir {
			op.apply(m.synced)
		} else {
			rest = append(rest, op)
		}
	}
	m.unsyncedOps = rest
	return nil
}

// Lock implements [FS].
func (m *Mem) Lock(name string, shared bool) (io.Closer, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	name = filepath.Clean(name)
	if holders := m.locked[name]; holders == exclusiveLock || holders > 0 && !shared {
		return nil, fmt.Errorf("%s: %w", name, ErrLocked)
	}
	if shared {
		m.locked[name]++
	} else {
		m.locked[name] = exclusiveLock
	}
	return memLock{m, name}, nil
}

// InUse returns the number of open files and mapped regions. Tests use it to find leaks.
func (m *Mem) InUse() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.inUse
}

// addInUse adds n to the count of open files and mappings.
func (m *Mem) addInUse(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.inUse += n
}

// UnlockAll releases all locks, as if the processes that hold them had exited.
func (m *Mem) UnlockAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	clear(m.locked)
}

// memLock is a held file lock of the in-memory file system.
type memLock struct {
	fs   *Mem
	name string
}

// Close releases an exclusive lock, or one holder's part of a shared lock.
func (l memLock) Close() error {
	l.fs.mu.Lock()
	defer l.fs.mu.Unlock()
	if l.fs.locked[l.name] > 1 {
		l.fs.locked[l.name]--
	} else {
		delete(l.fs.locked, l.name)
	}
	return nil
}

// memFile is an open file of the in-memory file system.
type memFile struct {
	fs       *Mem
	inode    *inode
	name     string
	writable bool
}

var errReadOnly = errors.New("file is open read-only")

// change runs the given modification with the file's inode locked. It fails instead if a test injects a fault for op,
// or the file is read-only.
func (f *memFile) change(op Op, do func(n *inode) error) error {
	if err := f.fs.injectFault(op, f.name); err != nil {
		return err
	}
	if !f.writable {
		return &fs.PathError{Op: string(op), Path: f.name, Err: errReadOnly}
	}
	f.inode.mu.Lock()
	defer f.inode.mu.Unlock()
	return do(f.inode)
}

// grow extends the file to at least size bytes. n.mu must be held.
func (n *inode) grow(size int) error {
	if size <= len(n.data) {
		return nil
	}
	if n.maps > 0 {
		return errors.New("a mapped file cannot grow in memory")
	}
	n.data = append(n.data, make([]byte, size-len(n.data))...)
	return nil
}

func (f *memFile) ReadAt(p []byte, off int64) (int, error) {
	if err := f.fs.injectFault(OpRead, f.name); err != nil {
		return 0, err
	}
	f.inode.mu.Lock()
	defer f.inode.mu.Unlock()
	return bytes.NewReader(f.inode.data).ReadAt(p, off)
}

func (f *memFile) WriteAt(p []byte, off int64) (int, error) {
	err := f.fs.injectFault(OpWrite, f.name)
	if err == nil && !f.writable {
		return 0, &fs.PathError{Op: string(OpWrite), Path: f.name, Err: errReadOnly}
	}
	if err != nil {
		// An injected fault simulates a partial write.
		p = p[:len(p)/2]
	}
	f.inode.mu.Lock()
	defer f.inode.mu.Unlock()
	return len(p), errors.Join(err, f.inode.write(p, int(off)))
}

// write copies p to the given position in the file, which grows if necessary. n.mu must be held.
func (n *inode) write(p []byte, at int) error {
	if err := n.grow(at + len(p)); err != nil {
		return err
	}
	copy(n.data[at:], p)
	// Sectors that a failed sync has marked as clean are dirty again, so the next sync includes them.
	for i := at / sectorSize; i <= (at+len(p)-1)/sectorSize; i++ {
		delete(n.unflushedSectors, i)
	}
	return nil
}

func (f *memFile) Size() (int64, error) {
	f.inode.mu.Lock()
	defer f.inode.mu.Unlock()
	return int64(len(f.inode.data)), nil
}

func (f *memFile) Truncate(size int64) error {
	return f.change(OpTruncate, func(n *inode) error {
		if int(size) < len(n.data) {
			// If the file grows again, these bytes must be zeros.
			clear(n.data[size:])
			n.data = n.data[:size]
			return nil
		}
		return n.grow(int(size))
	})
}

func (f *memFile) Allocate(size int64) error {
	return f.change(OpAllocate, func(n *inode) error { return n.grow(int(size)) })
}

func (f *memFile) Sync() error { return f.sync((*inode).sync) }

// WriteSync implements [File]. It makes only the written sectors durable, so a crash can still lose other writes.
func (f *memFile) WriteSync(p []byte, off int64) error {
	if _, err := f.WriteAt(p, off); err != nil {
		return err
	}
	return f.sync(func(n *inode) {
		// The length and the written sectors are now durable.
		n.synced = append(n.synced, make([]byte, max(0, len(n.data)-len(n.synced)))...)
		// Widen the written range to whole sectors: round its start down and its end up.
		from := int(off) &^ (sectorSize - 1)
		to := min((int(off)+len(p)+sectorSize-1)&^(sectorSize-1), len(n.data))
		copy(n.synced[from:to], n.data[from:to])
	})
}

// sync calls makeDurable with the inode locked. If a test injects a fault, it simulates a failed fsync instead.
func (f *memFile) sync(makeDurable func(n *inode)) error {
	fault := f.fs.injectFault(OpSync, f.name)
	f.inode.mu.Lock()
	defer f.inode.mu.Unlock()
	if fault != nil {
		f.inode.failSync()
		return fault
	}
	makeDurable(f.inode)
	return nil
}

// sync makes the file durable, except for sectors that an earlier failed sync marked as clean and that have not been
// written since. n.mu must be held.
func (n *inode) sync() {
	if len(n.unflushedSectors) == 0 {
		n.synced = append(n.synced[:0], n.data...)
		return
	}
	before := n.synced
	n.synced = slices.Clone(n.data)
	for sector, contentsAtFailure := range n.unflushedSectors {
		start := sector * sectorSize
		if start >= len(n.data) {
			continue
		}
		end := min(start+sectorSize, len(n.data))
		if string(n.data[start:end]) != contentsAtFailure {
			delete(n.unflushedSectors, sector) // written again, through a mapping
			continue
		}
		// The disk keeps the sector's previous contents, or zeros if it had none.
		clear(n.synced[start:end])
		if start < len(before) {
			copy(n.synced[start:end], before[start:])
		}
	}
}

// failSync simulates a failed fsync on Linux: it marks all dirty sectors as clean without making them durable, so that
// later syncs skip them. n.mu must be held.
func (n *inode) failSync() {
	if n.unflushedSectors == nil {
		n.unflushedSectors = map[int]string{}
	}
	for at := 0; at < len(n.data); at += sectorSize {
		end := min(at+sectorSize, len(n.data))
		if end > len(n.synced) || !bytes.Equal(n.data[at:end], n.synced[at:end]) {
			n.unflushedSectors[at/sectorSize] = string(n.data[at:end])
		}
	}
}

func (f *memFile) Map(length int, writable bool) (Mapping, error) {
	if err := f.fs.injectFault(OpMap, f.name); err != nil {
		return nil, err
	}
	f.inode.mu.Lock()
	defer f.inode.mu.Unlock()
	if length > len(f.inode.data) || writable && !f.writable {
		return nil, &fs.PathError{Op: "map", Path: f.name, Err: fs.ErrInvalid}
	}
	f.inode.maps++
	f.fs.addInUse(1)
	return &memMapping{f.fs, f.inode, f.inode.data[:length:length]}, nil
}

// Close only lowers the file system's count of resources in use.
func (f *memFile) Close() error {
	f.fs.addInUse(-1)
	return nil
}

// memMapping simulates a memory mapping by sharing the bytes of an in-memory file.
type memMapping struct {
	fs    *Mem
	inode *inode
	bytes []byte
}

func (m *memMapping) Bytes() []byte { return m.bytes }

func (m *memMapping) Resident(_, _ int64) bool { return true }
func (m *memMapping) Prefetch(_, _ int64)      {}
func (m *memMapping) Load(_, _ int64)          {}

func (m *memMapping) Store(p []byte, off int64) {
	m.inode.mu.Lock()
	defer m.inode.mu.Unlock()
	copy(m.bytes[off:], p)
}

func (m *memMapping) Close() error {
	m.inode.mu.Lock()
	defer m.inode.mu.Unlock()
	m.inode.maps--
	m.bytes = nil
	m.fs.addInUse(-1)
	return nil
}
