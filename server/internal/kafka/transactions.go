package kafka

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/zue-log/zue/server/internal/errcode"
	"github.com/zue-log/zue/server/internal/txn"
)

// txnRequest returns a request to the transaction coordinator for a transactional id, a producer id and its epoch.
func txnRequest(id string, producer int64, epoch int16) txn.Request {
	return txn.Request{ID: id, Producer: txn.Producer{ID: producer, Epoch: epoch}}
}

// fencedCode returns the Kafka error code for err. A fenced producer gets PRODUCER_FENCED (KIP-588) if the request's
// version supports that code, and INVALID_PRODUCER_EPOCH otherwise.
func fencedCode(err error, supported bool) int16 {
	if supported && errors.Is(err, errcode.ProducerFenced) {
		return kerr.ProducerFenced.Code
	}
	return errorCode(err)
}

// abortableCode returns the Kafka error code for err. A write outside the open transaction gets TRANSACTION_ABORTABLE
// (KIP-890) if the request's version supports that code, and INVALID_TXN_STATE otherwise.
func abortableCode(err error, supported bool) int16 {
	if supported && errors.Is(err, errcode.NotInTransaction) {
		return kerr.TransactionAbortable.Code
	}
	return errorCode(err)
}
