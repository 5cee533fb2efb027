// Package layout defines the file formats of a log; FORMAT.md describes them. Package storage reads and writes files
// with it, and package inspect checks and explains them.
//
// Each structure of the files is a Go struct with the same fields in the same order, without gaps. Struct tags contain
// the names from FORMAT.md. encoding/binary encodes and decodes the structs, and [Fields] lists their fields, so no
// position is defined twice. [Walk] finds the entries of a segment, including those after damage.
package layout

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"

	"github.com/zue-log/zue/storage/batch"
)

// Version is the format version that is written to, and expected in, all file headers and footers.
const Version = 1

// NoTime stands in for the largest timestamp of a segment or entry that has no records. It is less than any real
// timestamp.
const NoTime = math.MinInt64

// ErrVersion is wrapped by errors about a structure with an unknown version.
var ErrVersion = errors.New("unknown format version")

var le = binary.LittleEndian

// Position is a point between two entries: the index, term and chain hash of the entry before it, and the next offset.
// It is an alias of an unnamed struct, so that it is assignable to and from storage.Position.
type Position = struct {
	Index     uint64
	Term      uint64
	Offset    uint64
	ChainHash uint64
}

// Preamble is the common beginning of the headers and footers in a log's files. Entry headers do not have one.
type Preamble struct {
	CRC     uint32  `name:"#CRC"` // of the bytes after it
	Magic   [8]byte `name:"#magic"`
	Version uint32  `name:"version"`
}

// magic returns the magic number with the text s.
func magic(s string) (m [8]byte) {
	copy(m[:], s)
	return m
}

// check verifies the magic number, the checksum and the version of a header or footer. b has the encoded structure,
// which begins with p, and name describes it in errors. A wrong magic number or checksum returns errInvalid.
func (p *Preamble) check(b []byte, magic [8]byte, name string, errInvalid error) error {
	switch {
	case p.Magic != magic || p.CRC != batch.Checksum(b[4:]):
		return errInvalid
	case p.Version != Version:
		return fmt.Errorf("%w: %s has version %d, this library supports version %d",
			ErrVersion, name, p.Version, Version)
	}
	return nil
}

// encode encodes structure, which starts with the preamble p, at the start of b. The checksum covers all of b.
func encode(b []byte, structure any, p *Preamble, magic [8]byte) {
	p.Magic, p.Version = magic, Version
	_, _ = binary.Encode(b, le, structure) // fails only if b is too short
	le.PutUint32(b, batch.Checksum(b[4:]))
}

// Field describes one field of an on-disk header or footer, for tools that annotate a hex dump.
type Field struct {
	Name     string
	At, Size int  // in bytes
	Hex      bool // displayed in hexadecimal
}

// Fields lists the fields of an on-disk header or footer in file order, for annotating a hex dump. The names come from
// the struct tags; "#" before a name means that the field is displayed in hexadecimal. The tag of a nested struct has
// one name for each of its fields, separated by commas.
func Fields(structure any) (fields []Field) {
	at := 0
	var add func(t reflect.Type, names []string)
	add = func(t reflect.Type, names []string) {
		if t.Kind() != reflect.Struct {
			name, hex := strings.CutPrefix(names[0], "#")
			fields = append(fields, Field{Name: name, At: at, Size: int(t.Size()), Hex: hex})
			at += int(t.Size())
			return
		}
		for i := range t.NumField() {
			f := t.Field(i)
			if tag, ok := f.Tag.Lookup("name"); ok {
				add(f.Type, strings.Split(tag, ","))
			} else {
				// A field without a tag takes name i from the tag of the enclosing struct.
				add(f.Type, names[min(i, len(names)):])
			}
		}
	}
	add(reflect.TypeOf(structure), nil)
	return fields
}

// StateName is the name of the state file.
const StateName = "state"

// SegmentName returns the file name of the segment that starts at the entry firstIndex.
func SegmentName(firstIndex uint64) string { return fmt.Sprintf("%020d.log", firstIndex) }

// IndexName returns the file name of the sparse index of the segment that starts at the entry firstIndex.
func IndexName(firstIndex uint64) string { return fmt.Sprintf("%020d.index", firstIndex) }

// PartitionsName returns the file name of the partition index of the segment that starts at the entry firstIndex.
func PartitionsName(firstIndex uint64) string { return fmt.Sprintf("%020d.partitions", firstIndex) }

// ParseName splits the name of a segment file (ext is ".log"), an index file (".index"), a partition index
// (".partitions") or a summary (".summary").
func ParseName(name string) (first uint64, ext string, ok bool) {
	ext = filepath.Ext(name)
	digits := strings.TrimSuffix(name, ext)
	if len(digits) != 20 || ext != ".log" && ext != ".index" && ext != ".partitions" && ext != ".summary" {
		return 0, "", false
	}
	first, err := strconv.ParseUint(digits, 10, 64)
	return first, ext, err == nil && first > 0
}

var zeroPage [4096]byte

// IsZero reports whether all bytes of b are zero, like preallocated space.
func IsZero(b []byte) bool {
	for len(b) > len(zeroPage) {
		if !bytes.Equal(b[:len(zeroPage)], zeroPage[:]) {
			return false
		}
		b = b[len(zeroPage):]
	}
	return bytes.Equal(b, zeroPage[:len(b)])
}

// lastNonZero returns the length of b without the zeros at its end.
func lastNonZero(b []byte) int64 {
	for n := len(b) - len(zeroPage); n >= 0 && IsZero(b[n:]); n -= len(zeroPage) {
		b = b[:n]
	}
	return int64(len(bytes.TrimRight(b, "\x00")))
}
