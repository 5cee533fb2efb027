package wire

const (
	// MaxSnapshotFiles is the maximum number of files in a [SnapshotResponse].
	MaxSnapshotFiles = 130_000
	// MaxSnapshotName is the maximum length of the name of a file, in bytes.
	MaxSnapshotName = 40
	// MaxSnapshotRead is the maximum number of bytes that a [SnapshotReadRequest] can ask for.
	MaxSnapshotRead = 4 << 20
)

// SnapshotRequest asks a node for a snapshot of its log files, to make a backup. The files can be read only on this
// connection, until it is closed or sends the next SnapshotRequest. The response is an [Error], or one or more
// [SnapshotResponse] frames.
type SnapshotRequest struct{}

// SnapshotResponse describes the files of a snapshot.
type SnapshotResponse struct {
	End   uint64 // the global end offset
	Files []SnapshotFile
}

// Continues reports whether another SnapshotResponse with more files follows. That is the case if m is full and does
// not end with "state", which is always the last file of a snapshot.
func (m *SnapshotResponse) Continues() bool {
	return len(m.Files) == MaxSnapshotFiles && m.Files[MaxSnapshotFiles-1].Name != "state"
}

// SnapshotFile describes one of the log's files in a [SnapshotResponse].
type SnapshotFile struct {
	Name string // without a directory; at most [MaxSnapshotName] bytes
	Size uint64 // in bytes
	ID   uint64 // files with the same name, size and ID are interchangeable; 0 if the file has no ID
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

// snapshotFileFixed is the encoded size of a SnapshotFile without the text of its name.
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

// AppendSnapshotReadHeader appends the start of a [SnapshotReadResponse] to dst, and returns the longer slice. The
// caller sends size bytes of data after it, without copying them.
func AppendSnapshotReadHeader(dst []byte, size int) []byte {
	return appendHeader(dst, TypeSnapshotReadResponse, size)
}
