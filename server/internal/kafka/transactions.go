package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/txn"
)

// transaction returns the fields that all requests about a transaction have.
func transaction(id string, producer int64, epoch int16) txn.Request {
	return txn.Request{ID: id, Producer: txn.Producer{ID: producer, Epoch: epoch}}
}

// fencedCode is like code, for a request whose version may know PRODUCER_FENCED (KIP-588).
func fencedCode(err error, known bool) int16 {
	if known && errors.Is(err, errcode.ProducerFenced) {
		return kerr.ProducerFenced.Code
	}
	return code(err)
}

// abortableCode is like code, for a request whose version may know TRANSACTION_ABORTABLE (KIP-890).
func abortableCode(err error, known bool) int16 {
	if known && errors.Is(err, errcode.NotInTransaction) {
		return kerr.TransactionAbortable.Code
	}
	return code(err)
}
