package catalog

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/zue-log/zue/replication/internal/field"
	"github.com/zue-log/zue/replication/planted"
	"github.com/zue-log/zue/storage/batch"
)

// Marker begins or ends the transaction of a producer. It is the header of a record in a control batch: see
// docs/internals/transactions.md.
type Marker struct {
	Kind     MarkerKind
	Producer int64
	Epoch    int16 // of the transaction's batches
}

// MarkerKind says what a [Marker] does.
type MarkerKind uint8

// The kinds of transaction markers. Their values are stored in the log.
const (
	Begin MarkerKind = iota + 1
	Commit
	Abort
)

// markerKey is the key of the record header that contains a transaction marker.
const markerKey = "txn"

// Header returns the marker as the header of a record.
func (m Marker) Header() batch.RecordHeader {
	value := binary.LittleEndian.AppendUint64([]byte{byte(m.Kind)}, uint64(m.Producer))
	return batch.RecordHeader{Key: []byte(markerKey), Value: binary.LittleEndian.AppendUint16(value, uint16(m.Epoch))}
}

// Markers returns the markers in a control batch, in order. The error wraps [ErrMalformed].
func Markers(body []byte) (markers []Marker, err error) {
	err = VisitMarkers(body, func(m Marker, _ []byte) { markers = append(markers, m) })
	return markers, err
}

// VisitMarkers calls visit for each transaction marker in a control batch, with the key of the marker's record, which
// aliases body. The error wraps [ErrMalformed].
func VisitMarkers(body []byte, visit func(m Marker, key []byte)) error {
	records, err := batch.NewReader(body, 0)
	for more := err == nil; more; {
		var r batch.Record
		more, err = records.Next(&r)
		for _, h := range r.Headers {
			if string(h.Key) != markerKey {
				continue
			}
			d := field.NewReader(h.Value)
			m := Marker{MarkerKind(d.Byte()), int64(d.Uint64()), int16(d.Uint16())}
			if d.End() != nil || m.Kind < Begin || m.Kind > Abort || m.Producer < 0 {
				return fmt.Errorf("%w: marker of a transaction", ErrMalformed)
			}
			visit(m, r.Key)
		}
	}
	if err != nil {
		return fmt.Errorf("%w: control batch: %w", ErrMalformed, err)
	}
	return nil
}

// Errors of [Catalog.CheckTransaction].
var (
	// ErrNoTransaction is wrapped by the error for a transactional batch outside of its transaction.
	ErrNoTransaction = errors.New("the producer has no open transaction in this epoch")
	// ErrInTransaction is wrapped by the error for a non-transactional batch of a producer with an open transaction.
	ErrInTransaction = errors.New("the producer has an open transaction, but the batch is not transactional")
)

// CheckTransaction checks a batch that has a producer id: a transactional batch needs an open transaction in its epoch,
// and any other batch must not have one. markers are the transaction markers that will precede the batch in the log,
// but have not been added to the catalog yet.
func (c *Catalog) CheckTransaction(h *batch.Header, markers []Marker) error {
	epoch, open := c.transactions.openEpochs[h.ProducerID]
	for _, m := range markers {
		if m.Producer == h.ProducerID {
			epoch, open = m.Epoch, m.Kind == Begin
		}
	}
	belongs := open && epoch == h.ProducerEpoch
	if planted.Bug("late batch accepted") {
		belongs = true
	}
	switch {
	case h.Transactional() && !belongs:
		return fmt.Errorf("producer %d, epoch %d: %w", h.ProducerID, h.ProducerEpoch, ErrNoTransaction)
	case !h.Transactional() && open:
		return fmt.Errorf("producer %d: %w", h.ProducerID, ErrInTransaction)
	}
	return nil
}
