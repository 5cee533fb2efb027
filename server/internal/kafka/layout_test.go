package kafka

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/zue-log/zue/server/internal/limit"
)

// fillFields gives each list of a request two elements, and each string three bytes.
func fillFields(v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); f.IsExported() && f.Name != "Version" {
				fillFields(v.Field(i))
			}
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fillFields(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 2, 2))
		fillFields(v.Index(0))
		fillFields(v.Index(1))
	case reflect.String:
		v.SetString("abc")
	case reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		v.SetInt(0x55) // a scan that takes it for a length fails
	}
}

// The scan of each version of each request ends exactly where kmsg's encoding ends.
func TestLayouts(t *testing.T) {
	for key, requestType := range apis {
		for version := requestType.minVersion; version <= requestType.maxVersion; version++ {
			r := key.Request()
			r.SetVersion(version)
			fillFields(reflect.ValueOf(r).Elem())
			body := r.AppendTo(nil)
			_, err := scanRequest(r, requestType.layout, body)
			require.NoError(t, err, "%s %d", key.Name(), version)
			if len(body) > 0 {
				_, err = scanRequest(r, requestType.layout, body[:len(body)-1])
				require.Error(t, err, "%s %d", key.Name(), version)
			}
		}
	}
	r := &kmsg.DeleteGroupsRequest{Version: 2, Groups: []string{"", "ab"}}
	r.UnknownTags.Set(7, nil)
	memory, err := scanRequest(r, []field{values(text)}, r.AppendTo(nil))
	require.NoError(t, err)
	require.Equal(t, 3*elementMemory+2*limit.TextFactor, memory)
}
