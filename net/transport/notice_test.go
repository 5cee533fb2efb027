package transport

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/net/wire"
)

func TestNoticeReachesTheDialer(t *testing.T) {
	for name, c := range map[string]struct {
		dialer, acceptor []string
		delivered        bool
	}{
		"no secrets":          {delivered: true},
		"same secret":         {[]string{"s"}, []string{"s"}, true},
		"during a rotation":   {[]string{"new", "s"}, []string{"s", "new"}, true},
		"another secret":      {[]string{"s"}, []string{"other"}, false},
		"stranger, no secret": {[]string{"s"}, nil, false},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, f *fabric) {
				var dialer, acceptor node
				var notices buffer
				o := f.options(&dialer, 1, 2)
				o.Secrets = secrets(c.dialer...)
				o.Replaced = func(_ uint16, n Notice) { _, _ = notices.Write([]byte(n)) }
				f.start(&dialer, o)
				o = f.options(&acceptor, 2)
				o.Secrets = secrets(c.acceptor...)
				o.CheckHello = func(wire.PeerHello) error { return Notice("the text") }
				f.start(&acceptor, o)
				wait(5 * time.Second)
				require.Equal(t, c.delivered, notices.count("the text") > 0)
			})
		})
	}
}

// A host at a member's address can pass on a real member's challenge, or replay a notice, without knowing the secret.
func TestForgedNoticeIsIgnored(t *testing.T) {
	proof := []byte("of this handshake")
	signed := signNotice("s", proof, "text")
	for message, genuine := range map[string]bool{
		signed:                           true,
		signed + " and more":             false,
		signNotice("", proof, "text"):    false,
		signNotice("x", proof, "text"):   false,
		signNotice("s", nil, "text"):     false,
		signNotice("s", []byte{1}, "te"): false,
	} {
		delivered := false
		dialer := &Transport{opts: Options{Secrets: secrets("s"), Replaced: func(uint16, Notice) { delivered = true }}}
		err := &refusal{received: &wire.Error{Code: wire.CodeClusterReplaced, Message: message}}
		dialer.deliverNotice(err, 2, proof)
		require.Equal(t, genuine, delivered, message)
	}
}
