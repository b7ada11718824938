package raftlock

import (
	"encoding/json"
	"reflect"
	"testing"
)

const usualLine = `{"results":[{"lock":{"success":true,"message":"Lock acquired","fencingToken":"18446744073709551615","remainingMs":"30000","leaseVersion":"1"}},` +
	`{"index":1,"unlock":{"success":true,"message":"Lock released"}},{"index":20,"renew":{"message":"no"}}]}`

func wantSameAsJSON(t *testing.T, content []byte) {
	results, isUsual := scanResults(content)
	var line batchLine
	if err := json.Unmarshal(content, &line); isUsual && (err != nil || !reflect.DeepEqual(line, batchLine{Results: results})) {
		t.Fatalf("%q is scanned differently (%v)", content, err)
	}
}

func TestScannerAgreesWithJSONAboutDamagedLines(t *testing.T) {
	t.Parallel()
	_, isUsual := scanResults([]byte(usualLine))
	want(t, isUsual, true)
	for i := range usualLine {
		wantSameAsJSON(t, []byte(usualLine[:i]))
		for _, damage := range []string{"", "0", "9", `"`, `\`, ",", "}", "\xff"} {
			wantSameAsJSON(t, []byte(usualLine[:i]+damage+usualLine[i:]))
			wantSameAsJSON(t, []byte(usualLine[:i]+damage+usualLine[i+1:]))
		}
	}
}

// marshal lists its fields by hand, so it would silently drop a new field of request.
func TestMarshalKeepsEveryFieldOfARequest(t *testing.T) {
	t.Parallel()
	for _, field := range reflect.VisibleFields(reflect.TypeFor[request]()) {
		r := request{Name: "a", Owner: "ann"}
		setNonZero(t, reflect.ValueOf(&r).Elem().FieldByIndex(field.Index))

		var got, wanted map[string]any
		content, _ := json.Marshal(r)
		wantError(t, json.Unmarshal(content, &wanted), nil)
		wantError(t, json.Unmarshal(r.marshal(), &got), nil)
		if !reflect.DeepEqual(got, wanted) {
			t.Errorf("with %s set, marshal returns %s instead of %s", field.Name, r.marshal(), content)
		}
	}
}

func setNonZero(t *testing.T, value reflect.Value) {
	switch {
	case value.CanInt():
		value.SetInt(7)
	case value.CanUint():
		value.SetUint(7)
	case value.Kind() == reflect.Bool:
		value.SetBool(true)
	case value.Kind() == reflect.String:
		value.SetString("text")
	case value.Kind() == reflect.Pointer:
		value.Set(reflect.New(value.Type().Elem()))
	case value.Type() == reflect.TypeFor[map[string]string]():
		value.Set(reflect.ValueOf(map[string]string{"key": "value"}))
	default:
		t.Fatalf("add a case for %s to setNonZero", value.Type())
	}
}

func FuzzCodecAgreesWithJSON(f *testing.F) {
	f.Add(usualLine, "a", uint64(1<<63), int64(30_000))
	f.Add(`{"results":[{"error":{}}]}`, `"é\`, uint64(0), int64(0))
	f.Fuzz(func(t *testing.T, line, text string, token uint64, ms int64) {
		wantSameAsJSON(t, []byte(line))
		r := request{Name: text, Owner: "o" + text, ID: "i", Token: token, TTLMs: ms, WaitMs: ms / 2, AnswerMs: ms / 3, KeepMs: ms / 4}
		var got, wanted request
		content, _ := json.Marshal(r)
		wantError(t, json.Unmarshal(content, &wanted), nil)
		wantError(t, json.Unmarshal(r.marshal(), &got), nil)
		want(t, reflect.DeepEqual(got, wanted), true)
	})
}
