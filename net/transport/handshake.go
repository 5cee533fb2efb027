package transport

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/zue-log/zue/net/wire"
)

// refusal is the reason why one end of a handshake refused the other.
type refusal struct {
	local  string // for this node's log
	remote string // for the other node; empty if the other node has refused
	code   wire.Code
}

func (r *refusal) Error() string { return r.local }

// refuse returns an error that rejects a handshake, with one text for this node's log and one to send to the other
// node. Both texts come from template, in which SELF and OTHER are replaced by the names of the two nodes.
func refuse(self, other uint16, template string) *refusal {
	local := strings.NewReplacer("SELF", "this node", "OTHER", fmt.Sprintf("node %d", other))
	remote := strings.NewReplacer("SELF", fmt.Sprintf("node %d", self), "OTHER", fmt.Sprintf("node %d", other))
	return &refusal{local: local.Replace(template), remote: remote.Replace(template)}
}

// malformed returns the refusal of a frame that is not a valid handshake message.
func malformed(err error) *refusal {
	return &refusal{local: err.Error(), remote: err.Error(), code: wire.CodeInvalidMessage}
}

// sendRefusal tells the other node why its connection is about to be closed. It does nothing unless err is a *refusal
// made by this node.
func sendRefusal(conn net.Conn, err error) {
	if r := (*refusal)(nil); errors.As(err, &r) && r.remote != "" {
		// A failed write does not matter, because the connection is closed next.
		_, _ = conn.Write((&wire.Error{Code: r.code, Message: r.remote}).AppendTo(nil))
	}
}

// unexpectedFrame returns the error for a frame that is not allowed at this point. If the frame is an error, the other
// node has refused.
func unexpectedFrame(f wire.Frame, from uint16) error {
	if f.Type != wire.TypeError {
		return malformed(fmt.Errorf("unexpected %v from node %d", f.Type, from))
	}
	e, err := wire.ParseError(f.Payload)
	if err != nil {
		return malformed(err)
	}
	return &refusal{local: fmt.Sprintf("node %d closed the connection: %.300q", from, e.Message)}
}

// expect reads and parses the next message from another node. It fails unless the message has the type wantType.
func expect[M any](dec *wire.Decoder, wantType wire.Type, from uint16) (m M, err error) {
	f, err := dec.Read()
	if err != nil {
		return m, err
	}
	if f.Type != wantType {
		return m, unexpectedFrame(f, from)
	}
	if m, err = wire.Parse[M](f.Payload); err != nil {
		return m, malformed(err)
	}
	return m, nil
}

// describeDisconnect describes why a connection to a node has failed or ended. It omits port numbers, so that the same
// cause always gives the same text and is logged only once.
func describeDisconnect(err error, node uint16) string {
	var op *net.OpError
	var dns *net.DNSError
	switch {
	case errors.As(err, &dns) && dns.IsNotFound:
		return fmt.Sprintf("the name %s is unknown", dns.Name)
	case dns != nil:
		return fmt.Sprintf("no name server has resolved %s", dns.Name)
	case err == nil, errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Sprintf("node %d closed the connection", node)
	case errors.Is(err, os.ErrDeadlineExceeded):
		return fmt.Sprintf("timed out waiting for node %d", node)
	case errors.As(err, &op) && op.Err != nil:
		return op.Op + ": " + op.Err.Error()
	case errors.Is(err, context.DeadlineExceeded): // in the handshake of TLS
		return describeDisconnect(os.ErrDeadlineExceeded, node)
	}
	return err.Error()
}

// isClosed reports whether err comes from using a connection that this node has closed.
func isClosed(err error) bool {
	return errors.Is(err, net.ErrClosed) || errors.Is(err, io.ErrClosedPipe)
}

// dialHandshake runs the handshake on a connection that this node has dialed. It sends a hello, verifies the other
// node's challenge, proves that it knows the cluster secret, and waits for the welcome. It returns the decoder for
// further frames.
func (t *Transport) dialHandshake(conn net.Conn, address string, to uint16, priority Priority) (*wire.Decoder, error) {
	if err := conn.SetDeadline(time.Now().Add(handshakeTimeout)); err != nil {
		return nil, err
	}
	dec := wire.NewDecoder(conn, maxHandshakeFrame)
	t.mu.Lock()
	hello := wire.PeerHello{
		Version:  wire.PeerVersion,
		From:     t.o.Self,
		To:       to,
		Priority: priority,
		Cluster:  t.cluster.ID,
		Address:  t.cluster.Address,
		External: t.cluster.External,
		Rack:     t.cluster.Rack,
		Nonce:    nonce(),
	}
	t.mu.Unlock()
	if t.o.FillHello != nil {
		t.o.FillHello(&hello, address)
	}
	if _, err := conn.Write(hello.AppendTo(nil)); err != nil {
		return nil, err
	}
	proof, err := t.checkChallenge(dec, hello)
	if err != nil {
		sendRefusal(conn, err)
		return nil, err
	}
	if _, err := conn.Write(wire.PeerProof{Proof: proof}.AppendTo(nil)); err != nil {
		return nil, err
	}
	if _, err := expect[wire.PeerWelcome](dec, wire.TypePeerWelcome, to); err != nil {
		return nil, err
	}
	return dec, conn.SetDeadline(time.Time{})
}

// checkChallenge reads the acceptor's response to hello, and verifies its version, its node id and its proof of the
// cluster secret. It returns the proof that the dialer must send in turn.
func (t *Transport) checkChallenge(dec *wire.Decoder, hello wire.PeerHello) (proof []byte, err error) {
	c, err := expect[wire.PeerChallenge](dec, wire.TypePeerChallenge, hello.To)
	if err != nil {
		return nil, err
	}
	if err := t.checkVersion(c.Version, hello.To); err != nil {
		return nil, err
	}
	if c.Node != hello.To {
		return nil, refuse(t.o.Self, hello.To, fmt.Sprintf(
			"the address of OTHER belongs to node %d: check the addresses of the nodes", c.Node))
	}
	dialer, acceptor := t.proofs(hello, c)
	// There is one proof for each secret. A node sends the first, and accepts any.
	return dialer[0], t.checkProof(c.Proof, acceptor, hello.To)
}

// proofs computes, for each cluster secret, the HMACs with which the dialer and the acceptor prove that they know it.
// Without secrets, each side has one empty proof.
func (t *Transport) proofs(hello wire.PeerHello, c wire.PeerChallenge) (dialer, acceptor [][]byte) {
	var secrets []string
	if t.o.Secrets != nil {
		secrets = t.o.Secrets()
	}
	dialer, acceptor = make([][]byte, max(len(secrets), 1)), make([][]byte, max(len(secrets), 1))
	for i, secret := range secrets {
		dialer[i], acceptor[i] = wire.PeerProofs([]byte(secret), hello, c)
	}
	return dialer, acceptor
}

// checkVersion refuses a node that uses another version of the protocol between nodes.
func (t *Transport) checkVersion(version uint32, other uint16) error {
	if version == wire.PeerVersion {
		return nil
	}
	return refuse(t.o.Self, other, fmt.Sprintf(
		"OTHER uses version %d of the protocol between nodes, SELF uses version %d: install the same release on both",
		version, wire.PeerVersion))
}

// checkProof refuses the other node unless its proof of the cluster secret, got, is one of the valid proofs. An empty
// proof means that a node has no secret.
func (t *Transport) checkProof(got []byte, valid [][]byte, other uint16) error {
	switch {
	case len(valid[0]) == 0 && len(got) == 0:
		return nil
	case len(valid[0]) == 0:
		return refuse(t.o.Self, other, "OTHER has a cluster secret, but SELF has none: give all nodes the same secret")
	case len(got) == 0:
		return refuse(t.o.Self, other, "SELF has a cluster secret, but OTHER has none: give all nodes the same secret")
	case !slices.ContainsFunc(valid, func(want []byte) bool { return hmac.Equal(got, want) }):
		return refuse(t.o.Self, other, "OTHER and SELF have different cluster secrets: give all nodes the same secret")
	}
	return nil
}

// acceptHandshake runs the handshake on a connection from another node, whose hello is in f. It sends a challenge,
// verifies the node's proof of the cluster secret, and checks that the node may connect. The caller sends the welcome
// or the refusal.
func (t *Transport) acceptHandshake(conn net.Conn, dec *wire.Decoder, f wire.Frame) (wire.PeerHello, error) {
	hello, err := wire.Parse[wire.PeerHello](f.Payload)
	if err != nil {
		return hello, malformed(err)
	}
	if err := t.checkVersion(hello.Version, hello.From); err != nil {
		return hello, err
	}
	// A dialer that expects another node id is normally refused at once. But if it has reached this address before
	// (KnownSince is set), this node may have lost its disk and its id. Then refuse only after Options.CheckHello has
	// seen the hello, so that it can detect the loss.
	nodeIDErr := t.checkNodeIDs(hello)
	if nodeIDErr != nil && hello.KnownSince == 0 {
		return hello, nodeIDErr
	}
	c := wire.PeerChallenge{Version: wire.PeerVersion, Node: hello.To, Nonce: nonce()}
	dialer, acceptor := t.proofs(hello, c)
	hello.Nonce = nil // it points into the decoder's buffer
	c.Proof = acceptor[0]
	hasSecret := len(c.Proof) > 0
	if !hasSecret { // there is no proof to wait for, and a dialer with a secret hangs up after the challenge
		if err := cmp.Or(t.checkHello(hello), nodeIDErr); err != nil {
			return hello, err
		}
	}
	if _, err := conn.Write(c.AppendTo(nil)); err != nil {
		return hello, err
	}
	p, err := expect[wire.PeerProof](dec, wire.TypePeerProof, hello.From)
	if err != nil {
		return hello, err
	}
	if err := t.checkProof(p.Proof, dialer, hello.From); err != nil {
		return hello, err
	}
	if hasSecret {
		if err := cmp.Or(t.checkHello(hello), nodeIDErr); err != nil {
			return hello, err
		}
	}
	if t.o.Admit != nil {
		if err := t.o.Admit(conn); err != nil {
			return hello, &refusal{local: err.Error(), remote: err.Error()}
		}
	}
	return hello, t.checkDialer(hello)
}

// checkHello calls Options.CheckHello, if it is set, and turns its error into a refusal of the handshake.
func (t *Transport) checkHello(hello wire.PeerHello) error {
	if t.o.CheckHello == nil {
		return nil
	}
	if err := t.o.CheckHello(hello); err != nil {
		return &refusal{local: err.Error(), remote: err.Error()}
	}
	return nil
}

// checkDialer checks that both nodes are in the same cluster, unless one of them has not joined a cluster yet. It also
// checks that no second machine uses the dialer's number.
func (t *Transport) checkDialer(hello wire.PeerHello) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.isForeign(hello.Cluster) {
		return refuse(t.o.Self, hello.From, fmt.Sprintf("OTHER belongs to cluster %016x, and SELF to cluster %016x: "+
			"if one of them should join the other's cluster, stop it, move its data directory away, "+
			"and start it with --join", hello.Cluster, t.cluster.ID))
	}
	p := t.peers[hello.From]
	if p == nil {
		return nil
	}
	// While the node is connected from its configured address, refuse the same id from any other address. Otherwise the
	// two machines would keep replacing each other's connections.
	in := &p.in[hello.Priority]
	connectedFromKnownAddress := in.conn != nil && slices.Contains(p.listedAddresses, in.address)
	if connectedFromKnownAddress && !slices.Contains(p.listedAddresses, hello.Address) {
		return refuse(t.o.Self, hello.From, fmt.Sprintf(
			"OTHER has the address %s, and a node with the same number is connected from %s: stop one of them",
			hello.Address, in.address))
	}
	return nil
}

// checkNodeIDs checks that a hello is addressed to this node, and that its sender's id is valid and differs from this
// node's.
func (t *Transport) checkNodeIDs(hello wire.PeerHello) error {
	self, from := t.o.Self, hello.From
	// refuse replaces OTHER in these messages with the name of the sender.
	switch {
	case hello.To != self:
		return refuse(self, from, fmt.Sprintf("OTHER expected node %d, but this is node %d: "+
			"check the addresses of the nodes. A new server must be started with --join %d and an empty directory",
			hello.To, self, hello.To))
	case from == self:
		return refuse(self, from, "two nodes have the number of OTHER, "+
			"or OTHER has its own address for another node: check the numbers and addresses")
	case from == 0:
		return refuse(self, from, "OTHER is not a valid number: node numbers start at 1")
	}
	return nil
}

func nonce() []byte {
	b := make([]byte, wire.MaxNonce)
	_, _ = rand.Read(b) // never fails
	return b
}
