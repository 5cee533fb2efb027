package replication

import (
	"context"

	"github.com/zue-log/zue/replication/upload"
	"github.com/zue-log/zue/storage/batch"
	"github.com/zue-log/zue/storage/repository"
)

// ReportUnreadable tells this leader that a node could not read batches of a direct topic: see
// [upload.Uploader.ReportUnreadable].
func (n *Node) ReportUnreadable(ctx context.Context, stubs []batch.Stub) {
	if n.uploader != nil {
		n.uploader.ReportUnreadable(ctx, stubs)
		n.wakeTiering()
	}
}

// AcceptLoss lets readers skip the records of a direct topic that no bucket has: see [upload.Uploader.AcceptLoss].
func (n *Node) AcceptLoss(ctx context.Context, r upload.LossRequest) (*repository.Loss, error) {
	if n.uploader == nil {
		return nil, ErrNoBucket
	}
	return n.uploader.AcceptLoss(ctx, r)
}
