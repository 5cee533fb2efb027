package transport

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"

	"github.com/zue-log/zue/net/wire"
)

// Notice is an error with which [Options.CheckHello] refuses a node because its cluster has been replaced. The other
// node receives the text through [Options.Replaced]. It must be UTF-8, and have at most 2 KiB.
type Notice string

// Error implements error.
func (n Notice) Error() string { return "its cluster has been replaced by a promoted standby" }

// signNotice returns the message of the error frame for a notice: a signature, a space, and the text. The signature
// covers the acceptor's proof, so it is valid in only one handshake.
//
// Without a signature, a host that has taken over a node's address could pass on another node's challenge, and then
// forge a notice.
func signNotice(secret string, acceptorProof []byte, text string) string {
	if secret == "" {
		return " " + text
	}
	h := hmac.New(sha256.New, []byte(secret))
	h.Write([]byte("zue peer notice"))
	h.Write(acceptorProof)
	h.Write([]byte(text))
	return hex.EncodeToString(h.Sum(nil)) + " " + text
}

// secrets returns the cluster's secrets, or one empty secret if there are none.
func (t *Transport) secrets() []string {
	if t.opts.Secrets != nil {
		if all := t.opts.Secrets(); len(all) > 0 {
			return all
		}
	}
	return []string{""}
}

// deliverNotice calls Options.Replaced if err is a refusal with a notice that one of the secrets has signed.
// acceptorProof is that of the challenge, or nil if the handshake has ended before it was verified.
func (t *Transport) deliverNotice(err error, from uint16, acceptorProof []byte) {
	r, isRefusal := err.(*refusal)
	if !isRefusal || r.received == nil || r.received.Code != wire.CodeClusterReplaced || t.opts.Replaced == nil {
		return
	}
	_, text, _ := strings.Cut(r.received.Message, " ")
	hasSigned := func(secret string) bool {
		isFresh := secret == "" || acceptorProof != nil
		return isFresh && hmac.Equal([]byte(signNotice(secret, acceptorProof, text)), []byte(r.received.Message))
	}
	if slices.ContainsFunc(t.secrets(), hasSigned) {
		t.opts.Replaced(from, Notice(text))
	}
}
