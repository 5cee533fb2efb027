package core_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/replication/catalog"
	"github.com/zue-log/zue/replication/core"
	"github.com/zue-log/zue/storage/repository"
)

// A leader deletes the unrecorded objects of earlier terms as garbage, so such an object may no longer exist.
func TestObjectOfFormerLeaderIsRefused(t *testing.T) {
	h := startHistory(t, catalog.SettingValue{Setting: catalog.RemoteStorage, Value: "true"})
	index := h.put(1, "k", []byte("v"))
	record := func(term uint64) error {
		id := repository.TieredID{Partition: 1, Term: term}
		tiered := repository.Tiered{TieredID: id, BatchBounds: repository.BatchBounds{End: 1}, Size: 1000, Blocks: 1}
		return h.led.do(core.NewControl(catalog.RecordObject(catalog.Object{Tiered: tiered, Index: index}))).Err
	}
	term := h.led.core.Status().Term
	require.ErrorIs(t, record(term-1), catalog.ErrOrphan, "the object was recorded")
	require.NoError(t, record(term))
}
