package coordinator

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/share"
)

// A newer follower may forward an outcome that this leader does not know, and must not take for another one.
func TestUnknownOutcomeIsRefused(t *testing.T) {
	a := Acknowledgement{Outcomes: []ReceiptOutcome{{Outcome: share.Postpone}}}
	require.NoError(t, a.check())
	a.Outcomes[0].Outcome++
	require.ErrorIs(t, a.check(), errcode.InvalidAcknowledgement)
}
