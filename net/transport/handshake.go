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
	local    string // for this node's log
	remote   string // for the other node; empty if the other node has refused
	code     wire.Code
	received *wire.Error // the error with which the other node has refused, or nil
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
	if r, ok := errors.AsType[*refusal](err); ok && r.remote != "" {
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
	if e.Code == wire.CodeClusterReplaced {
		return &refusal{local: fmt.Sprintf("node %d says that it has replaced this cluster", from), received: e}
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
		From:     t.opts.Self,
		To:       to,
		Priority: priority,
		Cluster:  t.cluster.ID,
		Address:  t.cluster.Address,
		External: t.cluster.External,
		Rack:     t.cluster.Rack,
		Nonce:    nonce(),
	}
	t.mu.Unlock()
	if t.opts.FillHello != nil {
		t.opts.FillHello(&hello, address)
	}
	if _, err := conn.Write(hello.AppendTo(nil)); err != nil {
		return nil, err
	}
	proof, acceptorProof, err := t.checkChallenge(dec, hello)
	if err != nil {
		t.deliverNotice(err, to, nil) // a node without a secret refuses instead of sending a challenge
		sendRefusal(conn, err)
		return nil, err
	}
	if _, err := conn.Write(wire.PeerProof{Proof: proof}.AppendTo(nil)); err != nil {
		return nil, err
	}
	if _, err := expect[wire.PeerWelcome](dec, wire.TypePeerWelcome, to); err != nil {
		t.deliverNotice(err, to, acceptorProof)
		return nil, err
	}
	return dec, conn.SetDeadline(time.Time{})
}

// Probe returns an error if the server at address would refuse this node's handshake, or would be refused, because it
// is not the given node or has another cluster secret. It ends the handshake early, so that neither side changes its
// state. It returns nil if nothing responds, because the node may be started later.
func (t *Transport) Probe(ctx context.Context, node uint16, address string) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := t.opts.Dial(ctx, address)
	if err == nil {
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
		hello := wire.PeerHello{Version: wire.PeerVersion, From: t.opts.Self, To: node, Nonce: nonce()}
		if _, err = conn.Write(hello.AppendTo(nil)); err == nil {
			_, _, err = t.checkChallenge(wire.NewDecoder(conn, maxHandshakeFrame), hello)
		}
	}
	if errors.As(err, new(*refusal)) {
		return err
	}
	return nil
}

// probeTimeout limits [Transport.Probe].
const probeTimeout = time.Second

// checkChallenge reads the acceptor's response to hello, and verifies its version, its node id and its proof of the
// cluster secret. It returns the proof that the dialer must send in turn, and the acceptor's.
func (t *Transport) checkChallenge(
	dec *wire.Decoder, hello wire.PeerHello,
) (proof, acceptorProof []byte, err error) {
	c, err := expect[wire.PeerChallenge](dec, wire.TypePeerChallenge, hello.To)
	if err != nil {
		return nil, nil, err
	}
	if err := t.checkVersion(c.Version, hello.To); err != nil {
		return nil, nil, err
	}
	if c.Version > hello.Version {
		err := fmt.Errorf("node %d has chosen version %d, which was not offered", hello.To, c.Version)
		return nil, nil, malformed(err)
	}
	if c.Node != hello.To {
		return nil, nil, refuse(t.opts.Self, hello.To, fmt.Sprintf(
			"the address of OTHER belongs to node %d: check the addresses of the nodes", c.Node))
	}
	dialer, acceptor := t.proofs(hello, c)
	return dialer.toSend(), slices.Clone(c.Proof), t.checkProof(c.Proof, acceptor, hello.To)
}

// validProofs holds the HMACs with which one side of a handshake can prove that it knows the cluster secret. There is
// one for each configured secret, and any of them is accepted. Without a secret, there is one empty proof.
type validProofs [][]byte

// toSend returns the proof that this node sends in a handshake: that of its first cluster secret.
func (p validProofs) toSend() []byte { return p[0] }

// hasSecret reports whether this node has a cluster secret. Without one, its only proof is empty.
func (p validProofs) hasSecret() bool { return len(p[0]) > 0 }

// proofs computes, for each cluster secret, the HMACs with which the dialer and the acceptor prove that they know it.
// Without secrets, each side has one empty proof.
func (t *Transport) proofs(hello wire.PeerHello, c wire.PeerChallenge) (dialer, acceptor validProofs) {
	secrets := t.secrets()
	dialer, acceptor = make(validProofs, len(secrets)), make(validProofs, len(secrets))
	for i, secret := range secrets {
		dialer[i], acceptor[i] = wire.PeerProofs([]byte(secret), hello, c)
	}
	return dialer, acceptor
}

// checkVersion refuses a node whose version of the protocol between nodes is too old. A newer node is accepted, because
// it also speaks this node's version.
func (t *Transport) checkVersion(version uint32, other uint16) error {
	if version >= wire.MinPeerVersion {
		return nil
	}
	return refuse(t.opts.Self, other, fmt.Sprintf(
		"OTHER uses version %d of the protocol between nodes, and SELF needs at least version %d: upgrade OTHER",
		version, wire.MinPeerVersion))
}

// checkProof refuses the other node unless its proof of the cluster secret, got, is one of the valid proofs. An empty
// proof means that a node has no secret.
func (t *Transport) checkProof(got []byte, valid validProofs, other uint16) error {
	self := t.opts.Self
	switch {
	case !valid.hasSecret() && len(got) == 0:
		return nil
	case !valid.hasSecret():
		return refuse(self, other, "OTHER has a cluster secret, but SELF has none: give all nodes the same secret")
	case len(got) == 0:
		return refuse(self, other, "SELF has a cluster secret, but OTHER has none: give all nodes the same secret")
	case !slices.ContainsFunc(valid, func(want []byte) bool { return hmac.Equal(got, want) }):
		return refuse(self, other, "OTHER and SELF have different cluster secrets: give all nodes the same secret")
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
	// If the dialer has known this address under another node id, this node may have lost its disk. Options.CheckHello
	// detects that, so in this case it must see the hello before the dialer is refused.
	nodeIDErr := t.checkNodeIDs(hello)
	firstContact := hello.KnownSince == 0
	if nodeIDErr != nil && firstContact {
		return hello, nodeIDErr
	}
	checkHello := func(ownProof []byte) error { return cmp.Or(t.checkHello(hello, ownProof), nodeIDErr) }
	if err := t.authenticateDialer(conn, dec, &hello, checkHello); err != nil {
		return hello, err
	}
	if t.opts.Admit != nil {
		if err := t.opts.Admit(conn); err != nil {
			return hello, &refusal{local: err.Error(), remote: err.Error()}
		}
	}
	return hello, t.checkDialer(hello)
}

// authenticateDialer challenges the node that has sent hello, and verifies its proof of the cluster secret. It calls
// checkHello as soon as the hello can be trusted: after the proof or, if this node has no secret, at once.
func (t *Transport) authenticateDialer(
	conn net.Conn, dec *wire.Decoder, hello *wire.PeerHello, checkHello func(ownProof []byte) error,
) error {
	challenge := wire.PeerChallenge{Version: min(hello.Version, wire.PeerVersion), Node: hello.To, Nonce: nonce()}
	dialerProofs, ownProofs := t.proofs(*hello, challenge)
	hello.Nonce = nil // it points into the decoder's buffer
	challenge.Proof = ownProofs.toSend()
	if !ownProofs.hasSecret() {
		// Later could be too late, because a dialer that has a secret hangs up after the challenge.
		if err := checkHello(challenge.Proof); err != nil {
			return err
		}
	}
	if _, err := conn.Write(challenge.AppendTo(nil)); err != nil {
		return err
	}
	response, err := expect[wire.PeerProof](dec, wire.TypePeerProof, hello.From)
	if err != nil {
		return err
	}
	if err := t.checkProof(response.Proof, dialerProofs, hello.From); err != nil {
		return err
	}
	if ownProofs.hasSecret() {
		return checkHello(challenge.Proof)
	}
	return nil
}

// checkHello calls Options.CheckHello, if it is set, and turns its error into a refusal of the handshake. ownProof
// is the proof in this node's challenge.
func (t *Transport) checkHello(hello wire.PeerHello, ownProof []byte) error {
	if t.opts.CheckHello == nil {
		return nil
	}
	err := t.opts.CheckHello(hello)
	if notice, ok := errors.AsType[Notice](err); ok {
		signed := signNotice(t.secrets()[0], ownProof, string(notice))
		return &refusal{local: err.Error(), remote: signed, code: wire.CodeClusterReplaced}
	}
	if err != nil {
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
		return refuse(t.opts.Self, hello.From, fmt.Sprintf(
			"OTHER belongs to cluster %016x, and SELF to cluster %016x: "+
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
		return refuse(t.opts.Self, hello.From, fmt.Sprintf(
			"OTHER has the address %s, and a node with the same number is connected from %s: stop one of them",
			hello.Address, in.address))
	}
	return nil
}

// checkNodeIDs checks that a hello is addressed to this node, and that its sender's id is valid and differs from this
// node's.
func (t *Transport) checkNodeIDs(hello wire.PeerHello) error {
	self, from := t.opts.Self, hello.From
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
