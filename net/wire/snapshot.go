package wire

const (
	// MaxSnapshotFiles is the maximum number of files in a [SnapshotResponse].
	MaxSnapshotFiles = 130_000
	// MaxSnapshotName is the maximum length of the name of a file, in bytes.
	MaxSnapshotName = 40
	// MaxSnapshotRead is the maximum number of bytes that a [SnapshotReadRequest] can ask for.
	MaxSnapshotRead = 4 << 20
)

// SnapshotRequest asks for the files of the node's log at this moment. They stay readable on this connection only, until
// it is closed, or until the next SnapshotRequest. The response is an [Error], or a [SnapshotResponse], which others may follow.
type SnapshotRequest struct{}

// SnapshotResponse describes the files of a snapshot.
type SnapshotResponse struct {
	End   uint64 // the global end offset
	Files []SnapshotFile
}

// Continues reports whether another SnapshotResponse with further files follows: m is full, and lacks the last file, the state.
func (m *SnapshotResponse) Continues() bool {
	return len(m.Files) == MaxSnapshotFiles && m.Files[MaxSnapshotFiles-1].Name != "state"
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
	File   uint32 // its position in the files of all [SnapshotResponse] frames
	Offset uint64 // of the first byte
	Length uint32 // at most [MaxSnapshotRead]
}

// SnapshotReadResponse has all bytes that a [SnapshotReadRequest] has asked for.
type SnapshotReadResponse struct {
	Data []byte
}

const snapshotFileFixed = lengthSize + 8 + 8

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotReadRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m SnapshotReadResponse) AppendTo(dst []byte) []byte {
	return append(AppendSnapshotReadHeader(dst, len(m.Data)), m.Data...)
}

// AppendSnapshotReadHeader appends the start of a [SnapshotReadResponse] to dst, and returns the longer slice. The caller
// sends size bytes of data after it, without copying them.
func AppendSnapshotReadHeader(dst []byte, size int) []byte {
	return appendHeader(dst, TypeSnapshotReadResponse, size)
}
