package wire

import (
	"encoding/binary"
	"fmt"
)

const (
	// MaxSnapshotFiles is the maximum number of files in a [SnapshotResponse].
	MaxSnapshotFiles = 130_000
	// MaxSnapshotName is the maximum length of the name of a file, in bytes.
	MaxSnapshotName = 40
	// MaxSnapshotRead is the maximum number of bytes that a [SnapshotReadRequest] can ask for.
	MaxSnapshotRead = 4 << 20
)

// SnapshotRequest asks for the files of the node's log at this moment. They stay readable on this connection only, until
// it is closed, or until the next SnapshotRequest. The response is a [SnapshotResponse] or an [Error].
type SnapshotRequest struct {
	Log LogID
}

// SnapshotResponse describes the files of a snapshot.
type SnapshotResponse struct {
	End   uint64 // the global end offset
	Files []SnapshotFile
}

// SnapshotFile is a file in a [SnapshotResponse]. storage.SnapshotFile describes the fields.
type SnapshotFile struct {
	Name string // without a directory; at most [MaxSnapshotName] bytes
	Size uint64
	ID   uint64
}

// SnapshotReadRequest asks for a part of a file of the last snapshot on this connection. The response is a
// [SnapshotReadResponse] or an [Error].
type SnapshotReadRequest struct {
	Log    LogID
	File   uint32 // its position in [SnapshotResponse.Files]
	Offset uint64 // of the first byte
	Length uint32 // at most [MaxSnapshotRead]
}

// SnapshotReadResponse has all bytes that a [SnapshotReadRequest] has asked for.
type SnapshotReadResponse struct {
	Data []byte
}

const snapshotFileFixed = lengthSize + 8 + 8

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotRequest) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint32(appendHeader(dst, TypeSnapshotRequest, 4), uint32(m.Log))
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotResponse) AppendTo(dst []byte) []byte {
	size := 8 + countSize + len(m.Files)*snapshotFileFixed
	for i := range m.Files {
		size += len(m.Files[i].Name)
	}
	dst = appendHeader(dst, TypeSnapshotResponse, size)
	dst = binary.LittleEndian.AppendUint64(dst, m.End)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(m.Files)))
	for i := range m.Files {
		f := &m.Files[i]
		dst = appendBytes(dst, []byte(f.Name))
		dst = binary.LittleEndian.AppendUint64(dst, f.Size)
		dst = binary.LittleEndian.AppendUint64(dst, f.ID)
	}
	return dst
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotReadRequest) AppendTo(dst []byte) []byte {
	dst = appendHeader(dst, TypeSnapshotReadRequest, 4+4+8+4)
	dst = binary.LittleEndian.AppendUint32(dst, uint32(m.Log))
	dst = binary.LittleEndian.AppendUint32(dst, m.File)
	dst = binary.LittleEndian.AppendUint64(dst, m.Offset)
	return binary.LittleEndian.AppendUint32(dst, m.Length)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotReadResponse) AppendTo(dst []byte) []byte {
	return append(AppendSnapshotReadHeader(dst, len(m.Data)), m.Data...)
}

// AppendSnapshotReadHeader appends the start of a [SnapshotReadResponse] to dst, and returns the longer slice. The caller
// sends size bytes of data after it, without copying them.
func AppendSnapshotReadHeader(dst []byte, size int) []byte {
	return appendHeader(dst, TypeSnapshotReadResponse, size)
}

// ParseSnapshotRequest parses the payload of a frame of [TypeSnapshotRequest]. The error is a [*MalformedError].
func ParseSnapshotRequest(payload []byte) (SnapshotRequest, error) {
	p := parser{t: TypeSnapshotRequest, b: payload}
	m := SnapshotRequest{Log: LogID(p.uint32("log"))}
	return m, p.end()
}

// ParseSnapshotResponse parses the payload of a frame of [TypeSnapshotResponse]. The error is a [*MalformedError].
func ParseSnapshotResponse(payload []byte) (SnapshotResponse, error) {
	p := parser{t: TypeSnapshotResponse, b: payload}
	m := SnapshotResponse{End: p.uint64("end offset")}
	m.Files = make([]SnapshotFile, p.count("files", 1, MaxSnapshotFiles, snapshotFileFixed))
	for i := range m.Files {
		m.Files[i] = SnapshotFile{Name: p.text("name", MaxSnapshotName), Size: p.uint64("size"), ID: p.uint64("id")}
	}
	return m, p.end()
}

// ParseSnapshotReadRequest parses the payload of a frame of [TypeSnapshotReadRequest]. The error is a
// [*MalformedError].
func ParseSnapshotReadRequest(payload []byte) (SnapshotReadRequest, error) {
	p := parser{t: TypeSnapshotReadRequest, b: payload}
	m := SnapshotReadRequest{Log: LogID(p.uint32("log")), File: p.uint32("file"), Offset: p.uint64("offset"), Length: p.uint32("length")}
	if m.Length > MaxSnapshotRead {
		p.fail(fmt.Sprintf("length %d: must be at most %d", m.Length, MaxSnapshotRead))
	}
	return m, p.end()
}

// ParseSnapshotReadResponse parses the payload of a frame of [TypeSnapshotReadResponse]. Data is the payload. The error
// is always nil.
func ParseSnapshotReadResponse(payload []byte) (SnapshotReadResponse, error) {
	return SnapshotReadResponse{Data: payload}, nil
}
