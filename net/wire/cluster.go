package wire

import "encoding/binary"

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
func (m TransferRequest) AppendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeTransferRequest, 4+2), uint32(m.Log))
	return binary.LittleEndian.AppendUint16(dst, m.Node)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m TransferResponse) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint16(appendHeader(dst, TypeTransferResponse, 2), m.Node)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m ChainRequest) AppendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeChainRequest, 4+offsetSize), uint32(m.Log))
	return binary.LittleEndian.AppendUint64(dst, m.Offset)
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m ChainResponse) AppendTo(dst []byte) []byte {
	dst = appendHeader(dst, TypeChainResponse, 5*8)
	for _, v := range [5]uint64{m.Index, m.Term, m.First, m.Next, m.Chain} {
		dst = binary.LittleEndian.AppendUint64(dst, v)
	}
	return dst
}

// AppendTo appends the frame to dst and returns the longer slice.
func (m RemoveRequest) AppendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint32(appendHeader(dst, TypeRemoveRequest, 4+4+2*len(m.Nodes)), uint32(m.Log))
	dst = binary.LittleEndian.AppendUint32(dst, uint32(len(m.Nodes)))
	for _, n := range m.Nodes {
		dst = binary.LittleEndian.AppendUint16(dst, n)
	}
	return dst
}

// AppendTo appends the frame to dst and returns the longer slice.
func (RemoveResponse) AppendTo(dst []byte) []byte { return appendHeader(dst, TypeRemoveResponse, 0) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m AddNodeRequest) AppendTo(dst []byte) []byte {
	dst = appendHeader(dst, TypeAddNodeRequest, 4+2+2*lengthSize+len(m.Address)+len(m.Leader))
	dst = binary.LittleEndian.AppendUint16(binary.LittleEndian.AppendUint32(dst, uint32(m.Log)), m.Node)
	return appendBytes(appendBytes(dst, []byte(m.Address)), []byte(m.Leader))
}

// AppendTo appends the frame to dst and returns the longer slice.
func (AddNodeResponse) AppendTo(dst []byte) []byte { return appendHeader(dst, TypeAddNodeResponse, 0) }

// ParseTransferRequest parses the payload of a frame of [TypeTransferRequest]. The error is a
// [*MalformedError].
func ParseTransferRequest(payload []byte) (TransferRequest, error) {
	p := parser{t: TypeTransferRequest, b: payload}
	m := TransferRequest{Log: LogID(p.uint32("log")), Node: p.uint16("node")}
	return m, p.end()
}

// ParseTransferResponse parses the payload of a frame of [TypeTransferResponse]. The error is
// a [*MalformedError].
func ParseTransferResponse(payload []byte) (TransferResponse, error) {
	p := parser{t: TypeTransferResponse, b: payload}
	m := TransferResponse{p.uint16("node")}
	return m, p.end()
}

// ParseChainRequest parses the payload of a frame of [TypeChainRequest]. The error is a
// [*MalformedError].
func ParseChainRequest(payload []byte) (ChainRequest, error) {
	p := parser{t: TypeChainRequest, b: payload}
	m := ChainRequest{Log: LogID(p.uint32("log")), Offset: p.uint64("offset")}
	return m, p.end()
}

// ParseChainResponse parses the payload of a frame of [TypeChainResponse]. The error is a
// [*MalformedError].
func ParseChainResponse(payload []byte) (ChainResponse, error) {
	p := parser{t: TypeChainResponse, b: payload}
	m := ChainResponse{Index: p.uint64("index"), Term: p.uint64("term"), First: p.uint64("first offset"),
		Next: p.uint64("next offset"), Chain: p.uint64("chain")}
	return m, p.end()
}

// ParseRemoveRequest parses the payload of a frame of [TypeRemoveRequest]. The error is a
// [*MalformedError].
func ParseRemoveRequest(payload []byte) (RemoveRequest, error) {
	p := parser{t: TypeRemoveRequest, b: payload}
	m := RemoveRequest{Log: LogID(p.uint32("log"))}
	m.Nodes = make([]uint16, p.count("nodes", 1, MaxNodes, 2))
	for i := range m.Nodes {
		m.Nodes[i] = p.uint16("node")
	}
	return m, p.end()
}

// ParseRemoveResponse parses the payload of a frame of [TypeRemoveResponse], which is empty.
// The error is a [*MalformedError].
func ParseRemoveResponse(payload []byte) (RemoveResponse, error) {
	return RemoveResponse{}, checkEnd(TypeRemoveResponse, payload)
}

// ParseAddNodeRequest parses the payload of a frame of [TypeAddNodeRequest]. The error is a
// [*MalformedError].
func ParseAddNodeRequest(payload []byte) (AddNodeRequest, error) {
	p := parser{t: TypeAddNodeRequest, b: payload}
	m := AddNodeRequest{Log: LogID(p.uint32("log")), Node: p.uint16("node")}
	m.Address, m.Leader = p.text("address", MaxAddress), p.text("leader's address", MaxAddress)
	return m, p.end()
}

// ParseAddNodeResponse parses the payload of a frame of [TypeAddNodeResponse], which is empty. The
// error is a [*MalformedError].
func ParseAddNodeResponse(payload []byte) (AddNodeResponse, error) {
	return AddNodeResponse{}, checkEnd(TypeAddNodeResponse, payload)
}
