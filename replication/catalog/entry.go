package catalog

import (
	"fmt"

	"github.com/zue-log/zue/storage"
	"github.com/zue-log/zue/storage/batch"
)

// lastCoreControl is the highest type byte that package core, which runs Raft, uses for its own metadata entries in the
// log. The types that this package defines must be higher.
const lastCoreControl = 0x04

// definedControls says, for each type byte, whether this package defines a control (metadata) entry of that type.
var definedControls [256]bool

// defineControl declares a type of control entry, which is the first byte of its body. FORMAT.md lists all types.
func defineControl(kind byte) byte {
	if kind <= lastCoreControl || definedControls[kind] {
		panic(fmt.Sprintf("type 0x%02x of control entries is defined twice", kind))
	}
	definedControls[kind] = true
	return kind
}

// IsControl reports whether the body of a control (metadata) entry begins with a type byte that this package defines.
func IsControl(body []byte) bool { return len(body) > 0 && definedControls[body[0]] }

// entry is a decoded log entry that [Catalog.Add] passes to each table of the catalog in turn, so that it is decoded
// only once. Earlier tables set some of its fields for the later ones.
type entry struct {
	Index, Term  uint64
	Body         []byte
	globalOffset uint64 // global offset of its first record

	controlType     byte            // type of a metadata entry, or 0 if the entry holds record batches
	part            *checkpointPart // set if the entry is one part of a checkpoint (a metadata snapshot)
	rows            batch.Table     // the partition, offset and length of each batch
	producerBatches []trackedBatch  // the batches that affect producers or transactions
	lengths         []uint32        // of each batch, or of the batch for which it is a stub

	// The log table sets these fields for the later tables.
	beginsTerm         bool
	catalogLoading     bool // the catalog was still loading before this entry, so it takes its state from checkpoints
	sawAllEarlierParts bool // it is a part of a checkpoint whose earlier parts the catalog has seen
	finishesLoading    bool // it is the part with which the catalog finishes loading

	// The topic table sets these.
	removals          map[uint32]Removal // by partition
	deletedPartitions map[uint32]uint32  // the partitionNameHash of each partition that the entry deletes

	// changesMetadata says that the entry has an effect other than appending batches. All tables commit such an entry
	// before any of them commits a later one, so the result does not depend on how many entries a node commits at once.
	changesMetadata bool
}

// trackedBatch is a batch that affects producer or transaction state: it has a producer id or transaction markers.
type trackedBatch struct {
	row    batch.Row
	header batch.Header
	body   []byte
}

// decode fills in e, which must be empty, from a stored log entry whose first record has the given global offset.
// It returns the errors that [Catalog.Add] describes.
func (e *entry) decode(from *storage.Entry, offset uint64) error {
	e.Index, e.Term, e.Body = from.Index, from.Term, from.Body
	e.globalOffset = offset
	switch from.Kind {
	case storage.KindBatches:
		return e.decodeBatches()
	case storage.KindControl:
		return e.decodeControl()
	}
	return errNoTable // other kinds do not say to which partitions their records belong
}

// decodeControl checks that this program knows the type and format level of a control entry. If the entry is part of a
// checkpoint, it also parses the body.
func (e *entry) decodeControl() (err error) {
	if len(e.Body) == 0 || e.Body[0] == 0 {
		return fmt.Errorf("%w: control entry without a type", ErrMalformed)
	}
	if err := LevelIn(e.Body).Check(MaxLevel); err != nil {
		return err
	}
	e.controlType = e.Body[0]
	// The types up to lastCoreControl belong to package core, and the catalog ignores them.
	if e.controlType > lastCoreControl && !IsControl(e.Body) {
		return fmt.Errorf("control entry of unknown type 0x%02x: %w", e.controlType, ErrNewerFormat)
	}
	if e.controlType == controlCheckpoint {
		e.part, err = parsePart(e.Body)
	}
	return err
}

// decodeBatches parses the entry's list of batches, and collects those that affect producers or transactions.
func (e *entry) decodeBatches() (err error) {
	if e.rows, err = batch.ParseTable(e.Body); err != nil {
		return err
	}
	rest := e.Body[len(e.rows):] // e.rows is the encoded list, and the batches follow it
	for i := range e.rows.Len() {
		row := e.rows.Row(i)
		body, length := rest[:row.Length], row.Length
		if batch.IsStub(body) {
			stub, err := batch.ParseStub(body)
			if err != nil {
				return err
			}
			length = stub.Length
		}
		e.lengths = append(e.lengths, length)
		if isTracked(body) {
			if err := e.track(row, body); err != nil {
				return err
			}
		}
		rest = rest[row.Length:]
	}
	return nil
}

// isTracked reports whether a record batch affects the state of producers or transactions.
func isTracked(body []byte) bool { return batch.ProducerID(body) >= 0 || batch.Control(body) }

// track parses the header of a batch that affects producers or transactions, and appends the batch to
// e.producerBatches.
func (e *entry) track(row batch.Row, body []byte) error {
	header, err := batch.ParseHeader(body)
	if err != nil {
		return err
	}
	e.producerBatches = append(e.producerBatches, trackedBatch{row, header, body})
	return nil
}

// beginsCheckpoint reports whether the entry is the first part of a checkpoint.
func (e *entry) beginsCheckpoint() bool { return e.part != nil && e.part.isFirstPart() }

// release empties the entry, so that it keeps no reference to its body.
func (e *entry) release() {
	clear(e.producerBatches)
	*e = entry{producerBatches: e.producerBatches[:0], lengths: e.lengths[:0]}
}
