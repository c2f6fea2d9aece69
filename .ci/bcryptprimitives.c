// Rust's standard library needs `ProcessPrng`, which Wine 8 lacks. `.ci/run platforms` builds this.

unsigned char SystemFunction036(void *, unsigned long);
int ProcessPrng(void *data, unsigned long long length) { return SystemFunction036(data, length); }
