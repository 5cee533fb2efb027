package repository

import (
	"bufio"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"iter"
	"time"

	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/bucket"
)

// Tiered objects have the batches that nodes have removed from their disks. A repository only stores them: the
// cluster's log says which ones exist. docs/internals/tiered-storage.md has the design.

// Lengths of the parts of a tiered object, in bytes: see FORMAT.md.
const (
	tieredHeaderBytes = 60 // the header before each batch
	blockRowBytes     = 44 // the index entry for each block of batches
	indexEndBytes     = 5  // the block count and the version, which end the index
)

// MaxTieredBytes bounds the size of a tiered object.
const MaxTieredBytes = 1 << 30

// ErrNoBatch means that a tiered object was not written because it would have no batches.
var ErrNoBatch = errors.New("there is no batch")

// TieredID identifies a tiered object, Zue's counterpart of a remote log segment. Term is the term of the leader that
// uploaded it, and Serial is random, to keep keys unique.
type TieredID struct {
	Partition    uint32
	First        uint64 // the first offset that the object covers
	Term, Serial uint64
}

const tieredKeyFormat = tierDir + "/%d/%020d-%d-%d"

// Key returns the key of the object.
func (id TieredID) Key() string {
	return fmt.Sprintf(tieredKeyFormat, id.Partition, id.First, id.Term, id.Serial)
}

// Compare orders objects by partition, term and serial.
func (id TieredID) Compare(other TieredID) int {
	return cmp.Or(
		cmp.Compare(id.Partition, other.Partition),
		cmp.Compare(id.Term, other.Term),
		cmp.Compare(id.Serial, other.Serial))
}

func parseTieredKey(key string) (id TieredID, ok bool) {
	_, err := fmt.Sscanf(key, tieredKeyFormat, &id.Partition, &id.First, &id.Term, &id.Serial)
	return id, err == nil && id.Key() == key
}

// BatchBounds holds the upper bounds of consecutive batches of a partition, so that a search can skip them.
type BatchBounds struct {
	End, GlobalEnd uint64 // the offset after the last batch, in its partition and across all partitions
	LastTerm       uint64 // the raft term of the last batch
	MaxTime        int64  // the greatest timestamp
}

// followedBy returns the upper bounds of r's batches followed by next's batches. They end where next ends, and have the
// greater of the two timestamps. A zero r stands for no batches.
func (r BatchBounds) followedBy(next BatchBounds) BatchBounds {
	if r.End > 0 {
		next.MaxTime = max(next.MaxTime, r.MaxTime)
	}
	return next
}

// Tiered describes a tiered object: batches of one partition in object storage, like Kafka's remote log segment. A
// reader needs this description to find and to verify the object's index.
type Tiered struct {
	TieredID
	// BatchBounds has the object's end offsets, its last Raft term and its greatest timestamp.
	BatchBounds
	FirstTerm uint64 // the Raft term of its first batch
	Size      int64  // in bytes, without the checksum at its end
	Blocks    uint32 // the number of blocks, the units in which it is downloaded
	Checksum  uint32 // the CRC of its index of blocks
}

// IndexBytes returns the length of the index at the end of the tiered object, which has one row for each block of
// batches.
func (o *Tiered) IndexBytes() int64 { return int64(o.Blocks)*blockRowBytes + indexEndBytes }

// Valid reports whether the offsets and sizes in o are possible for a tiered object.
func (o *Tiered) Valid() bool {
	return o.First < o.End && o.Blocks > 0 && o.IndexBytes() < o.Size && o.Size <= MaxTieredBytes
}

// Block is an entry in the index of a tiered object. It describes consecutive batches that are downloaded and verified
// together.
type Block struct {
	BatchBounds        // where the batches end, and their greatest timestamp
	Bytes, Batches int // the block's size, and its number of batches

	bytePos  int64 // where the block begins in the object
	checksum uint32
}

// TieredBatch is a record batch in a tiered object. GlobalOffset is the log-wide offset of its first record, counted
// across all partitions.
type TieredBatch struct {
	batch.Framed
	GlobalOffset uint64
}

// Bounds returns where the batch ends, as an offset in its partition (End) and counted across all partitions
// (GlobalEnd), with its Raft term and its greatest timestamp. The batch must be valid.
func (b *TieredBatch) Bounds() BatchBounds {
	h, _ := batch.ParseHeader(b.Body)
	count := uint64(h.LastOffsetDelta) + 1
	return BatchBounds{
		End:       b.Offset + count,
		GlobalEnd: b.GlobalOffset + count,
		LastTerm:  b.Term,
		MaxTime:   h.MaxTimestamp,
	}
}

// TieredSource supplies the batches for a new tiered object.
type TieredSource struct {
	TieredID
	// Batches yields valid batches in order, and the same ones each time. A batch need only be valid until the next
	// one.
	Batches iter.Seq2[*TieredBatch, error]
	// BlockBytes is the size at which a block is full.
	BlockBytes int
}

// WriteTiered uploads a tiered object, and reads it back to verify it. Errors: an error of s.Batches; [ErrNoBatch];
// [ErrMissing] or [ErrDamaged] if the bucket does not return what it was sent.
func WriteTiered(ctx context.Context, b bucket.Bucket, s TieredSource, t Transfer) (Tiered, error) {
	o, err := s.encode(io.Discard) // a dry run, because an upload must state its size first
	if err != nil {
		return o, err
	}
	return o, t.putVerified(ctx, b, &o, func(w io.Writer) error {
		buffered := bufio.NewWriterSize(w, 64<<10)
		again, err := s.encode(buffered)
		if err == nil && again != o {
			err = fmt.Errorf("write %s: records were removed in the meantime", o.Key())
		}
		return cmp.Or(err, buffered.Flush())
	})
}

// CopyTiered copies an object to another bucket, and reads it back. Errors: [ErrMissing], [ErrDamaged].
func CopyTiered(ctx context.Context, from, to bucket.Bucket, o *Tiered, t Transfer) error {
	return t.putVerified(ctx, to, o, func(w io.Writer) error {
		return Transfer{}.get(ctx, from, o.Key(), o.Size, func(r io.Reader) error {
			_, err := io.Copy(w, r)
			return err
		})
	})
}

// putVerified uploads a tiered object, and reads it back to verify its checksum.
func (t Transfer) putVerified(ctx context.Context, b bucket.Bucket, o *Tiered, write func(io.Writer) error) error {
	if err := t.put(ctx, b, o.Key(), o.Size, write); err != nil {
		return err
	}
	return Transfer{}.get(ctx, b, o.Key(), o.Size, discard)
}

// discard reads r to its end.
func discard(r io.Reader) error {
	_, err := io.Copy(struct{ io.Writer }{io.Discard}, r) // hides Discard's ReadFrom, which reads only 8 KiB at a time
	return err
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// encode writes a tiered object to w, and returns its description. The object consists of the batches, each with a
// header, and then an index. The index groups the batches into blocks of about s.BlockBytes.
func (s *TieredSource) encode(w io.Writer) (Tiered, error) {
	o := Tiered{TieredID: s.TieredID}
	var header TieredHeader
	var blocks []Block
	var frame []byte
	for b, err := range s.Batches {
		if err != nil {
			return o, err
		}
		if len(blocks) == 0 {
			o.FirstTerm = b.Term
		}
		if len(blocks) == 0 || blocks[len(blocks)-1].Bytes >= s.BlockBytes {
			blocks = append(blocks, Block{})
		}
		header = header.next(b)
		frame = append(header.appendTo(frame[:0]), b.Body...)
		if _, err := w.Write(frame); err != nil {
			return o, err
		}
		bounds := b.Bounds()
		block := &blocks[len(blocks)-1]
		block.BatchBounds = block.followedBy(bounds)
		block.Bytes += len(frame)
		block.Batches++
		block.checksum = crc32.Update(block.checksum, castagnoli, frame)
		o.BatchBounds = o.followedBy(bounds)
		o.Size += int64(len(frame))
	}
	if len(blocks) == 0 {
		return o, ErrNoBatch
	}
	index := encodeIndex(blocks)
	o.Size += int64(len(index))
	o.Blocks = uint32(len(blocks))
	o.Checksum = crc32.Checksum(index, castagnoli)
	if !o.Valid() {
		return o, fmt.Errorf("write %s: an object cannot have %d bytes, and end at offset %d", o.Key(), o.Size, o.End)
	}
	_, err := w.Write(index)
	return o, err
}

// encodeIndex encodes the index of a tiered object: a row for each block of batches, the number of blocks, and the
// format version.
func encodeIndex(blocks []Block) (index []byte) {
	le := binary.LittleEndian
	for _, block := range blocks {
		index = le.AppendUint64(index, block.End)
		index = le.AppendUint64(index, block.GlobalEnd)
		index = le.AppendUint64(index, block.LastTerm)
		index = le.AppendUint64(index, uint64(block.MaxTime))
		index = le.AppendUint32(index, uint32(block.Bytes))
		index = le.AppendUint32(index, uint32(block.Batches))
		index = le.AppendUint32(index, block.checksum)
	}
	return append(le.AppendUint32(index, uint32(len(blocks))), tieredVersion)
}

// readRange downloads consecutive chunks of the object with one request. The chunks begin at the given byte position,
// and have the given lengths. Each is passed to visit, which may keep it.
func (o *Tiered) readRange(
	ctx context.Context, b bucket.Bucket, position int64, lengths []int, visit func(i int, data []byte) error,
) error {
	var total int64
	for _, n := range lengths {
		total += int64(n)
	}
	body, err := b.Get(ctx, o.Key(), position, total)
	if errors.Is(err, fs.ErrNotExist) {
		return missingError(o.Key())
	}
	if err != nil {
		return err
	}
	defer body.Close() // only read
	for i, n := range lengths {
		data := make([]byte, n)
		if _, err = io.ReadFull(body, data); err == io.EOF || err == io.ErrUnexpectedEOF {
			return damagedError(o.Key(), "it is too short")
		}
		if err != nil {
			return err
		}
		if err := visit(i, data); err != nil {
			return err
		}
	}
	return nil
}

// ReadIndex returns the verified index of an object, whose description must be valid. Errors: [ErrMissing],
// [ErrDamaged].
func (o *Tiered) ReadIndex(ctx context.Context, b bucket.Bucket) (blocks []Block, err error) {
	err = o.readRange(ctx, b, o.Size-o.IndexBytes(), []int{int(o.IndexBytes())}, func(_ int, data []byte) error {
		if blocks = o.parseIndex(data); blocks == nil {
			return damagedError(o.Key(), "its index is wrong")
		}
		return nil
	})
	return blocks, err
}

// parseIndex decodes the block index of a tiered object. It returns nil if the index is damaged or does not match o.
func (o *Tiered) parseIndex(index []byte) []Block {
	if crc32.Checksum(index, castagnoli) != o.Checksum || index[len(index)-1] != tieredVersion {
		return nil
	}
	le := binary.LittleEndian
	blocks := make([]Block, o.Blocks)
	var all BatchBounds // the end offsets, last term and greatest timestamp of the blocks so far
	var position int64
	for i := range blocks {
		row := index[i*blockRowBytes:]
		block := Block{
			BatchBounds: BatchBounds{
				End:       le.Uint64(row),
				GlobalEnd: le.Uint64(row[8:]),
				LastTerm:  le.Uint64(row[16:]),
				MaxTime:   int64(le.Uint64(row[24:])),
			},
			Bytes:    int(le.Uint32(row[32:])),
			Batches:  int(le.Uint32(row[36:])),
			checksum: le.Uint32(row[40:]),
			bytePos:  position,
		}
		// Each block must advance the offset, and have at least one batch, but no more than fit into its bytes.
		if block.End <= all.End || block.Batches < 1 || block.Batches > block.Bytes/tieredHeaderBytes {
			return nil
		}
		blocks[i] = block
		all = all.followedBy(block.BatchBounds)
		position += int64(block.Bytes)
	}
	if all != o.BatchBounds || position != o.Size-o.IndexBytes() {
		return nil
	}
	return blocks
}

// ReadBlocks reads consecutive blocks of [Tiered.ReadIndex] with one request. It passes the verified batches of each
// block to visit, which may keep them. Errors: [ErrMissing], [ErrDamaged].
func (o *Tiered) ReadBlocks(ctx context.Context, b bucket.Bucket, blocks []Block, visit func(Extent)) error {
	lengths := make([]int, len(blocks))
	for i := range blocks {
		lengths[i] = blocks[i].Bytes
	}
	return o.readRange(ctx, b, blocks[0].bytePos, lengths, func(i int, data []byte) error {
		e := blocks[i].parse(data)
		if e == nil {
			return damagedError(o.Key(), fmt.Sprintf("the block before offset %d is wrong", blocks[i].End))
		}
		visit(*e)
		return nil
	})
}

// parse decodes the batches of a downloaded block. It returns nil if data is damaged or does not match the index entry
// k.
func (k *Block) parse(data []byte) *Extent {
	e := &Extent{
		Batches:         make([]TieredBatch, 0, k.Batches),
		data:            data,
		bytePos:         int(k.bytePos),
		headerPositions: make([]int32, 0, k.Batches),
	}
	if crc32.Checksum(data, castagnoli) != k.checksum || !e.parse(0) || len(e.Batches) != k.Batches {
		return nil
	}
	// The batches must add up to the offsets, term and timestamp in the index, and must fill the block exactly.
	var all BatchBounds
	for i := range e.Batches {
		all = all.followedBy(e.Batches[i].Bounds())
	}
	last := e.Header(k.Batches - 1)
	if all != k.BatchBounds || last.BytePos+last.Bytes != e.bytePos+len(data) {
		return nil
	}
	return e
}

// TieredSizes has the sizes of the contents of tiered objects, as a listing shows them.
type TieredSizes map[TieredID]int64

// Tiered returns the tiered objects in the listing. The caller must not modify the result.
func (c *Contents) Tiered() TieredSizes { return c.tiered }

// ListTiered lists the tiered objects of a repository.
func ListTiered(ctx context.Context, b bucket.Bucket) (TieredSizes, error) {
	objects, err := b.List(ctx, tierDir, "")
	return tieredIn(objects), err
}

// ListTieredBefore is like [ListTiered], and also returns the objects that were uploaded before a time, by the bucket's
// clock.
func ListTieredBefore(
	ctx context.Context, b bucket.Bucket, limit time.Time,
) (all TieredSizes, old []TieredID, err error) {
	objects, err := b.List(ctx, tierDir, "")
	for _, o := range objects {
		if id, ok := parseTieredKey(o.Key); ok && o.Modified.Before(limit) {
			old = append(old, id)
		}
	}
	return tieredIn(objects), old, err
}

// DeleteTiered deletes objects.
func DeleteTiered(ctx context.Context, b bucket.Bucket, ids []TieredID) error {
	keys := make([]string, len(ids))
	for i, id := range ids {
		keys[i] = id.Key()
	}
	return b.Delete(ctx, keys)
}

// WithFallbacks returns a bucket whose Get reads from the first of buckets that has the object. All other methods use
// only the first bucket.
func WithFallbacks(buckets ...bucket.Bucket) bucket.Bucket {
	return fallbackBucket{buckets[0], buckets[1:]}
}

// fallbackBucket is a bucket that falls back to others when it does not have the object to read.
type fallbackBucket struct {
	bucket.Bucket
	others []bucket.Bucket
}

// Get implements [bucket.Bucket].
func (e fallbackBucket) Get(ctx context.Context, key string, offset, length int64) (io.ReadCloser, error) {
	body, err := e.Bucket.Get(ctx, key, offset, length)
	if errors.Is(err, fs.ErrNotExist) && len(e.others) > 0 {
		return WithFallbacks(e.others...).Get(ctx, key, offset, length)
	}
	return body, err
}

// tieredIn extracts the tiered objects and their sizes from a listing.
func tieredIn(objects []bucket.Object) TieredSizes {
	sizes := TieredSizes{}
	for _, o := range objects {
		if id, ok := parseTieredKey(o.Key); ok {
			sizes[id] = max(o.Size-trailerBytes, 0) // without the checksum at the end of each object
		}
	}
	return sizes
}

// Check returns an error that wraps [ErrMissing] if o is not in the listing, or [ErrDamaged] if it has the wrong size.
func (s TieredSizes) Check(o *Tiered) error {
	switch size, found := s[o.TieredID]; {
	case !found:
		return missingError(o.Key())
	case size != o.Size:
		return damagedError(o.Key(), fmt.Sprintf("it has %d bytes instead of %d", size, o.Size))
	}
	return nil
}

// Bytes returns the sum of the sizes.
func (s TieredSizes) Bytes() (bytes int64) {
	for _, size := range s {
		bytes += size
	}
	return bytes
}
