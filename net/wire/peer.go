package wire

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
)

// The versions of the protocol between nodes. A connection uses the highest one that both of its nodes support.
const (
	// PeerVersion is the highest version.
	PeerVersion = 5
	// MinPeerVersion is the version of release 0.9, which every later node must accept.
	MinPeerVersion = 5
)

// Limits and sizes of frames between nodes, in bytes.
const (
	// MaxPeerFrame is the maximum of the length field for [TypeReplicate] and [TypeForward], 64 KiB more than
	// [MaxLargeFrame]. It is enough for the largest log entry ([MaxBatchBody] plus 32 KiB) and the message's headers.
	MaxPeerFrame = MaxLargeFrame + 64<<10

	// PeerHeaderSize is the size of the header of a frame between nodes, see [SealPeerFrame].
	PeerHeaderSize = HeaderSize + typeSize

	// MaxAddress is the maximum length of a node's address: the longest host name, and a port.
	MaxAddress = 253 + 6

	// MinNonce and MaxNonce are the minimum and maximum length of a nonce.
	MinNonce = 16
	MaxNonce = 32

	// ProofSize is the size of the HMAC with which a node proves that it knows the cluster secret. See [PeerProofs].
	ProofSize = sha256.Size
)

// Priority is the priority of frames that one node sends to another. Each priority has its own connection, so that
// a heartbeat does not wait behind entries.
type Priority uint8

// The priorities.
const (
	// PriorityUrgent is for small frames that must not wait, such as votes and heartbeats.
	PriorityUrgent Priority = iota
	// PriorityBulk is for entries.
	PriorityBulk
	// Priorities is the number of priorities.
	Priorities = iota
)

// String returns "urgent", "bulk", or "priority N" for an unknown priority.
func (p Priority) String() string {
	switch p {
	case PriorityUrgent:
		return "urgent"
	case PriorityBulk:
		return "bulk"
	}
	return fmt.Sprintf("priority %d", uint8(p))
}

// PeerHello is the first message of a node that connects to another node. The response is a [PeerChallenge] or an
// [Error].
type PeerHello struct {
	Version  uint32 // the highest version that the dialer supports
	From, To uint16 // the numbers of the dialing node and of the node that it wants to reach
	Priority Priority
	// Cluster is the id of the dialer's cluster, or 0 if it is in none yet.
	Cluster uint64
	// Address is the host:port at which nodes and clients reach the dialer, or empty if it does not know: UTF-8, at
	// most [MaxAddress] bytes.
	Address string
	// External is the host:port at which clients reach the dialer's external listener, and Rack is the location of its
	// machine. Each may be empty, and has the same limits as Address.
	External, Rack string
	// ListIndex is the Raft log index of the newest membership list that the dialer knows. If the accepting node runs
	// alone on a copy of the log from before the cluster grew, it learns from this that its disk was rolled back.
	ListIndex uint64
	// KnownSince is the Unix time, in milliseconds, at which the dialer first reached the target node at this address,
	// or 0 if it never has. If the target has since started a new cluster on an empty disk, it learns from this that it
	// has lost its log.
	KnownSince uint64
	// Nonce has [MinNonce] to [MaxNonce] random bytes, and is never reused.
	Nonce []byte
}

// PeerChallenge is the second message of the handshake between nodes, which the accepting node sends in response to a
// [PeerHello]. The dialer responds with a [PeerProof], or with an [Error] if it rejects the acceptor.
type PeerChallenge struct {
	Version uint32 // the highest version that both nodes support
	Node    uint16 // the number of the node for which the acceptor responds
	Nonce   []byte // like [PeerHello.Nonce]
	// Proof is the acceptor's proof from [PeerProofs], or empty if it has no secret.
	Proof []byte
}

// PeerProof is the third message of the handshake between nodes, in which the dialing node proves that it knows the
// cluster secret. The response is a [PeerWelcome] or an [Error].
type PeerProof struct {
	// Proof is the dialer's proof from [PeerProofs], or empty if it has no secret.
	Proof []byte
}

// PeerWelcome completes the handshake between nodes. The accepting node sends it, and then repeats it as a keep-alive.
type PeerWelcome struct{}

// AppendTo appends the frame to dst and returns the longer slice. The nonce must have a valid length.
func (m PeerHello) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice. Nonce and proof must have valid lengths.
func (m PeerChallenge) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice. The proof must have a valid length.
func (m PeerProof) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// AppendTo appends the frame to dst and returns the longer slice.
func (m PeerWelcome) AppendTo(dst []byte) []byte { return appendFrame(dst, &m) }

// nonce encodes or parses a nonce of the handshake between nodes.
func (c *codec) nonce(v *[]byte) {
	c.bytes(v, "nonce", MaxNonce, notNull)
	if len(*v) < MinNonce {
		c.fail(fmt.Sprintf("nonce of length %d: must be at least %d", len(*v), MinNonce))
	}
}

// proof encodes or parses a node's proof that it knows the cluster secret. It is empty if the node has no secret.
func (c *codec) proof(v *[]byte) {
	c.bytes(v, "proof", ProofSize, notNull)
	if len(*v) != 0 && len(*v) != ProofSize {
		c.fail(fmt.Sprintf("proof of length %d: must be 0 or %d", len(*v), ProofSize))
	}
}

// PeerProofs returns the proofs by which two nodes show each other that they have the same secret. Without a secret,
// both are nil.
//
// A proof is an HMAC-SHA-256 with the secret as its key. It covers the role of its sender, so that it cannot be sent
// back, and all fields of hello and challenge. Compare proofs with hmac.Equal, which takes constant time.
func PeerProofs(secret []byte, hello PeerHello, challenge PeerChallenge) (dialer, acceptor []byte) {
	if len(secret) == 0 {
		return nil, nil
	}
	var fields []byte
	fields = binary.LittleEndian.AppendUint32(fields, hello.Version)
	fields = binary.LittleEndian.AppendUint32(fields, challenge.Version)
	fields = binary.LittleEndian.AppendUint16(fields, hello.From)
	fields = binary.LittleEndian.AppendUint16(fields, hello.To)
	fields = binary.LittleEndian.AppendUint64(append(fields, byte(hello.Priority)), hello.Cluster)
	fields = appendBytes(appendBytes(appendBytes(fields, hello.Address), hello.External), hello.Rack)
	fields = binary.LittleEndian.AppendUint64(fields, hello.ListIndex)
	fields = binary.LittleEndian.AppendUint64(fields, hello.KnownSince)
	fields = appendBytes(appendBytes(fields, hello.Nonce), challenge.Nonce)
	prove := func(role string) []byte {
		h := hmac.New(sha256.New, secret)
		h.Write(appendBytes(nil, role))
		h.Write(fields)
		return h.Sum(nil)
	}
	return prove("zue peer dialer"), prove("zue peer acceptor")
}

// IsPeer reports whether t is one of the types that nodes send each other after their handshake. The payloads of these
// types are encoded by the server and by package replication/core.
func (t Type) IsPeer() bool {
	switch t {
	case TypeReplicate, TypeReplicateResponse, TypeForward, TypeForwardResponse, TypeHeartbeat, TypeHeartbeatResponse:
		return true
	}
	return false
}

// SealPeerFrame fills in the length and the type of a frame between nodes, which is given as a list of buffers. The
// caller must have left the first [PeerHeaderSize] bytes of frame[0] free for this header; the rest is the payload. If
// the payload does not fit in a frame, SealPeerFrame returns an error and writes nothing.
func SealPeerFrame(t Type, frame [][]byte) error {
	size := -PeerHeaderSize
	for _, part := range frame {
		size += len(part)
	}
	if len(frame) == 0 || len(frame[0]) < PeerHeaderSize {
		return fmt.Errorf("frame of %v: its first part has no space for a header", t)
	}
	if limit := t.MaxLength() - typeSize; size > limit {
		return fmt.Errorf("%v with a payload of %d bytes does not fit in a frame: must have at most %d", t, size, limit)
	}
	appendHeader(frame[0][:0], t, size)
	return nil
}
