"""Python finds this on its path (run.sh)."""

import fakecuda

fakecuda.install()
