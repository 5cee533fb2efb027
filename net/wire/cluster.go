package wire

// TransferRequest asks the leader of a cluster to make another node the leader. The response is a [TransferResponse] or
// an [Error].
type TransferRequest struct {
	Log LogID
	// Node is the next leader. 0 selects the node in sync with the most entries.
	Node uint16
}

// TransferResponse answers a [TransferRequest]: the transfer has started. It can still fail; the status names the
// current leader.
type TransferResponse struct {
	Node uint16 // the next leader
}

// ChainRequest asks for the chain up to the committed entry that holds an offset. The response is a [ChainResponse] or
// an [Error].
type ChainRequest struct {
	Log    LogID
	Offset uint64
}

// ChainResponse answers a [ChainRequest]. If two nodes give the same response for an offset, their logs are equal up to
// the end of that entry.
type ChainResponse struct {
	Index, Term uint64 // of the entry
	First, Next uint64 // its first offset, and the first offset after it
	Chain       uint64 // a hash of it and all entries before
}

const (
	// MaxNodes is the maximum number of nodes in a [RemoveRequest].
	MaxNodes = 31

	// MaxAddress is the maximum length of a node's address in bytes: the longest host name, and a port.
	MaxAddress = 253 + 6
)

// RemoveRequest asks the leader of a cluster to remove nodes from the membership, all in one step. The response is a
// [RemoveResponse] or an [Error].
type RemoveRequest struct {
	Log   LogID
	Nodes []uint16 // 1 to [MaxNodes]
}

// RemoveResponse answers a [RemoveRequest]: the change has started. The status shows when it is complete.
type RemoveResponse struct{}

// AddNodeRequest asks the leader of a cluster, or a single server, to let a new node join, or to change the address of
// a node. The response is an [AddNodeResponse] or an [Error].
type AddNodeRequest struct {
	Log  LogID
	Node uint16
	// Address is the host:port at which other nodes and clients reach the node: UTF-8, at most [MaxAddress] bytes.
	Address string
	// Leader is the host:port at which the client has reached the server. A server that has no address yet takes it as
	// its own. It has the same limits as Address.
	Leader string
}

// AddNodeResponse answers an [AddNodeRequest]: the node may join. The status shows when it has.
type AddNodeResponse struct{}

// AppendTo appends the frame to dst and returns the longer slice.
func (m TransferRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m TransferResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m ChainRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m ChainResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m RemoveRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m RemoveResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m AddNodeRequest) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m AddNodeResponse) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }
